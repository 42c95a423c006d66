"""The training loop and its commit barrier."""
