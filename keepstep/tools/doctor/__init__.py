"""`keepstep doctor`: check a host, its GPUs and its cluster."""
