"""The drill: a process restores a live rank's snapshot, repeats its next steps and compares the results.

`launcher` starts it from a spare, and `source` serves it on the rank. This module must not import torch.

Tests: `tests/unit/transparent/drill/`, `tests/transparent/test_drills.py` and
`tests/transparent/test_verification.py`.
"""
