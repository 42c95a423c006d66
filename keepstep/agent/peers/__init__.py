"""Services for other nodes: state backups, mirrors, replay logs and probes."""
