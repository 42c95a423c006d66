"""Transparent mode: the entry modules of ranks, spares and drills.

Start with `bootstrap.py`, which runs the script, and then `spare.py`. Importing this package must not import
torch. The tests are in `tests/unit/transparent/startup/`.
"""
