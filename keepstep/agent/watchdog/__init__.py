"""Sample workers and report those that died, hang or slow down."""
