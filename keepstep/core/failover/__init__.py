"""Controller failover: ledger replication and leader election, after Raft.

Tests: `tests/unit/core/failover/`.
"""
