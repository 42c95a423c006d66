"""Runs a job of `keepstep submit slurm` inside its allocation."""
