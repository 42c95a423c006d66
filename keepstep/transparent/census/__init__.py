"""The census: finds library state that changes outside the snapshot, and has the snapshot adopt it.

Start with `service`. Integrations import `exemptions` before torch, so this file imports nothing.

Tests: `tests/unit/transparent/census/` and `tests/transparent/test_verification.py`.
"""
