"""Combined faults in multi-node jobs. Run `python -m tests.chaos.campaign` or `make soak`."""
