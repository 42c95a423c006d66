"""How a rank or a spare joins its job, in both modes. Importing this package must not import torch.

Start with `joining.py`, or with `spare_start.py` for a worker that has no rank yet.

Tests: `tests/unit/worker/session/startup/`.
"""
