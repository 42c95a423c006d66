"""Reconnect after a failure or for a migration, promote a spare and restore its state."""
