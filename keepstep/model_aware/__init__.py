"""Model-aware mode: protects a script that calls `keepstep.init()` and registers its state.

Start with `api.py`.

Tests: `tests/unit/model_aware/`, `tests/integration/recovery/` and `tests/integration/training/`.
"""
