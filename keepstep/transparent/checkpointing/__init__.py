"""Checkpoints of unmodified scripts. See README.md.

This file must not import torch: `start` runs before the script does.

Tests: `tests/unit/transparent/checkpointing/`, `tests/transparent/test_checkpoints.py` and
`tests/compat/test_checkpoints.py`.
"""
