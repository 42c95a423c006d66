"""Gives each warm-up of transparent mode the inputs that its rank got, or names those that it cannot get.

Start with `core/worker/input_policy.py`, and then `service.py`. README.md has the rules.
Must not import torch.

Tests: `tests/unit/transparent/sandbox/test_inputs.py`, `tests/unit/transparent/sandbox/test_input_names.py` and
`tests/transparent/test_long_runs.py`.
"""
