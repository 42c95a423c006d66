"""Verify that ranks which serve as replicas of each other hold equal state."""
