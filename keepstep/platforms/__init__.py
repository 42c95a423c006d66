"""Submit jobs to cluster schedulers, and ask them for machines.

Start with `api.py`, which has what `slurm/` and `kubernetes/` share. `gpu_sharing.py` fits a job on a workstation.

Tests: `tests/unit/platforms/` and `tests/schedulers/`.
"""
