"""Detect training code that recovery does not support."""
