"""Memory that several objects of a snapshot share. Start with `survey`, whose result `placement` restores.

Tests: `tests/unit/transparent/snapshot/test_views.py` and `tests/transparent/test_shared_memory.py`.
"""
