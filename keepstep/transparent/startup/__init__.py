"""Transparent mode: the entry modules of ranks, spares and drills.

Start with `bootstrap.py`, which runs the script, and then `spare.py`. Importing this package must not import
torch.

Tests: `tests/unit/transparent/startup/`, `tests/transparent/test_launch.py` and
`tests/transparent/test_forked_spares.py`.
"""
