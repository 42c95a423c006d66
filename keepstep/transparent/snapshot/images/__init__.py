"""The data format of a snapshot: its nodes, their encoding as pages, and the comparison of two.

Start with `nodes`. `fields` names what each kind of node stores.

Tests: `tests/unit/transparent/snapshot/test_capture.py` and
`tests/unit/transparent/snapshot/test_restore.py`.
"""
