"""Register, record and restore the objects passed to `Run.protect`, and the state that only one rank has.

Tests: `tests/unit/model_aware/state/`.
"""
