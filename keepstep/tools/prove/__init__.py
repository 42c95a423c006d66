"""`keepstep prove`: compare a fault-injected run of a script with baseline runs.

Tests: `tests/unit/tools/test_prove.py` and `tests/integration/operations/test_prove.py`.
"""
