"""Options that `keepstep run` takes from Slurm when srun starts it.

Tests: `tests/unit/config/test_srun.py` and `tests/integration/cluster/test_srun.py`.
"""
