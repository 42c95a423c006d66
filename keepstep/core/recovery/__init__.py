"""Decide how the job responds to a lost worker, and whether it is protected."""
