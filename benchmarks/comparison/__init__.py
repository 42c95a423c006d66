"""Training scripts, runner and figures for the comparison with other systems (peers.py)."""
