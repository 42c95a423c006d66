"""`keepstep doctor`: check a host, its GPUs and its cluster.

Tests: `tests/unit/tools/test_doctor.py`.
"""
