"""Keeps idle spares and drills from the services that a script uses. Start with `guard`. Must not import torch."""
