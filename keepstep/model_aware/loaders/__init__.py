"""Resumable iteration over data loaders and streams."""
