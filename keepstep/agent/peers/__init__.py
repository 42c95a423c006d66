"""Services for other nodes: the rendezvous store, per-rank state backups and probes."""
