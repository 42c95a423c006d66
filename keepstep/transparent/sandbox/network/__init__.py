"""Keeps idle spares and drills from the services that a script uses.

Start with `guard`. Must not import torch.

Tests: `tests/unit/transparent/sandbox/test_network.py` and `tests/transparent/test_services.py`.
"""
