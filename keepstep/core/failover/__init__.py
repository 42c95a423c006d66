"""Controller failover: ledger replication and leader election, after Raft."""
