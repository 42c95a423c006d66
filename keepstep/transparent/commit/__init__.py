"""Transparent mode: what a live rank does around each `optimizer.step()`.

Start with `coordinator.py`, which has the phases of a commit point.

Tests: `tests/unit/transparent/commit/` and `tests/transparent/test_loops.py`.
"""
