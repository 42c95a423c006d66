"""Snapshot rules for the types of the standard library and of PyTorch. Start with `standard_rules`.

Tests: `tests/unit/transparent/snapshot/test_types.py` and
`tests/unit/transparent/snapshot/test_torchscript.py`.
"""
