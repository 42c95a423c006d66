"""`keepstep demo`: kill a rank of a training job and compare the result with a baseline.

Tests: `tests/unit/tools/test_demo.py` and `tests/integration/operations/test_demo.py`.
"""
