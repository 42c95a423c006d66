"""The gloo and NCCL groups of one generation, on which each mode builds its own process groups.

Tests: `tests/unit/worker/groups/`, `tests/cuda/test_backends.py` and `tests/cuda/test_failures.py`.
"""
