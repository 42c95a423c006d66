"""Submit jobs to cluster schedulers, and ask them for machines.

Start with `api.py`, which has what `slurm/` and `kubernetes/` share.

Tests: `tests/unit/platforms/` and `tests/schedulers/`.
"""
