"""Collectives on CUDA devices: launching them, waiting for them, and detecting their failures."""
