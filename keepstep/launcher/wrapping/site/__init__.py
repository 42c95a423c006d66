"""The directory that a wrapped command gets on PYTHONPATH. Any module here would shadow one of the user's.

Tests: `tests/integration/launch/test_wrapped_commands.py` and `tests/transparent/test_launchers.py`.
"""
