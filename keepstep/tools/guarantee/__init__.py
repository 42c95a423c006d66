"""`keepstep guarantee`: verify ledgers and render the report.

Tests: `tests/unit/tools/test_guarantee.py` and `tests/unit/tools/test_guarantee_inputs.py`.
"""
