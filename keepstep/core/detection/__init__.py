"""Failure detection: hangs, missing heartbeats, lost nodes, partitions and stragglers."""
