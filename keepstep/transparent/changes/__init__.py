"""Adapts a checkpoint of transparent mode to an edited script and to new settings.

Start with `adaptation.py`.

Tests: `tests/unit/transparent/changes/`, `tests/transparent/test_changes.py` and
`tests/transparent/test_change_kinds.py`.
"""
