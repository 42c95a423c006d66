"""Tests of `keepstep submit slurm` on a real Slurm cluster."""
