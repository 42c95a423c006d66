"""Classify failures and compute the guarantee from a ledger."""
