"""Gives each warm-up of transparent mode the inputs that its rank got, or names those that it cannot get.

Start with `record.py`, and then `service.py`. README.md has the rules. Must not import torch.

Tests: `tests/unit/transparent/sandbox/test_inputs.py` and `tests/transparent/test_long_runs.py`.
"""
