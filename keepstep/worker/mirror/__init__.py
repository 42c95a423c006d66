"""Mirrored shards: copy a rank's state to another process at every step, and rebuild it after a failure.

`mirror` writes and `rebuild` reads. Both modes use them. See keepstep/worker/mirror/README.md.

Tests: `tests/unit/worker/mirror/`, `tests/integration/recovery/test_mirrors.py` and
`tests/transparent/test_mirrors.py`.
"""
