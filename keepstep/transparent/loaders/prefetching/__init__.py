"""Restores loaders that prefetch in threads and can save their position. Start with `discovery.py`.

Tests: `tests/unit/transparent/loaders/test_prefetchers.py`.
"""
