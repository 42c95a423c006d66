"""Classify failures and compute the guarantee from a ledger.

Tests: `tests/unit/core/accounting/`.
"""
