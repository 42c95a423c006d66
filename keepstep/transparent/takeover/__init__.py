"""Transparent mode: how a new process takes over a rank, and what the survivors do meanwhile.

Start with `sequence.py`, which has the phases of every takeover.

Tests: `tests/unit/transparent/takeover/`, `tests/transparent/test_loops.py` and
`tests/transparent/test_restarts.py`.
"""
