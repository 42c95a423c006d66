"""Live migration of a rank, on the source and on the target."""
