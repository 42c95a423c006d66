"""Back up a rank's per-step state record on another node.

Tests: `tests/unit/worker/backup/`.
"""
