"""A worker's part in the recovery protocol: joining, reconnecting, voting, reporting and shutting down.

Tests: `tests/unit/worker/session/` and `tests/integration/recovery/`.
"""
