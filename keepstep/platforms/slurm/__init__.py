"""Slurm integration."""
