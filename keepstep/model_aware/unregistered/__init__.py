"""Detect state that a training loop carries between iterations without registering it."""
