"""Attributes loss and delay to links and switches."""
