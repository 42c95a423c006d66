"""What a job stores: the hash-chained ledger, the run directory and the views read from them.

Start with `store.py` for the ledger. `rundir.py` names the other files of a run.

Tests: `tests/unit/ledger/`.
"""
