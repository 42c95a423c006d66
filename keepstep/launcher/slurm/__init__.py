"""Runs a job of `keepstep submit slurm` inside its allocation.

Tests: `tests/unit/launcher/test_slurm_requeue.py` and `tests/schedulers/slurm/`.
"""
