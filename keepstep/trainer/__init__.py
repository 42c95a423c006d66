"""The released import paths of `keepstep.model_aware`.

Start with `../model_aware/api.py`, which has the implementation.

Tests: `tests/compat/test_released.py`.
"""
