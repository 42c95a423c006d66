"""Makes a segment's effects on files happen once, although a replacement runs that segment again.

For transparent mode. Start with `service.py`, and see README.md.

Tests: `tests/unit/transparent/journal/` and `tests/transparent/test_rotation.py`.
"""
