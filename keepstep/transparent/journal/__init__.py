"""Makes a segment's effects on files happen once, although a replacement runs that segment again.

A resume undoes those that followed its checkpoint.

For transparent mode. Start with `service.py`, and see README.md.

Tests: `tests/unit/transparent/journal/`, `tests/transparent/test_rotation.py` and `tests/transparent/test_resumed_files.py`.
"""
