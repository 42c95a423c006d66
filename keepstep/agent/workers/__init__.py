"""Start, serve, adopt and clean up the worker processes of a node."""
