"""Track which ranks hold equal state, and compare their checksums.

Tests: `tests/unit/core/replicas/`.
"""
