"""Detect training steps that recovery does not support."""
