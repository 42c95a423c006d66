"""Slurm integration.

Tests: `tests/unit/platforms/test_slurm.py`, `tests/unit/platforms/test_slurm_submit.py` and
`tests/schedulers/slurm/`.
"""
