"""Returns the script's files to an earlier step, whoever has written them. Both modes use it.

Start with `service.py`, and see README.md.

Tests: `tests/unit/transparent/undo/`, `tests/transparent/test_resumed_files.py` and `tests/chaos/trees/`.
"""
