"""Keeps spares, drills and repeated steps from taking anything from the services that a script uses.

Start with `guard`, and then read `answers`. Must not import torch.

Tests: `test_network.py` and `test_answers.py` in `tests/unit/transparent/sandbox/`, and `tests/transparent/test_services.py`.
"""
