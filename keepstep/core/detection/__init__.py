"""Detect hangs, deadlocks, missing heartbeats and stragglers."""
