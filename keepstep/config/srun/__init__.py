"""Options that `keepstep run` takes from Slurm when srun starts it."""
