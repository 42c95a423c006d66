"""`keepstep cost`: closed-form and simulated cost of failures.

Tests: `tests/unit/tools/cost/`.
"""
