"""Random fault injection into real jobs."""
