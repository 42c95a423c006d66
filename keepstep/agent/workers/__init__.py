"""Start, serve and clean up the worker processes of a node."""
