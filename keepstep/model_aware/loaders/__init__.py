"""Resumable iteration over data loaders and streams.

Tests: `tests/unit/model_aware/loaders/`.
"""
