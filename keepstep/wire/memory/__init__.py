"""The memory that a worker shares with the agent of its node.

Start with `shared_memory.py`.

Tests: `tests/unit/wire/memory/`.
"""
