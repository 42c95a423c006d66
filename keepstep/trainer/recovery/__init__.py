"""Reconnect after a failure, promote a spare and restore its state."""
