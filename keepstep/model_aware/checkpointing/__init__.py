"""Save and resume model-aware ranks with the storage in `keepstep.checkpoint`.

Tests: `tests/unit/model_aware/checkpointing/` and `tests/integration/checkpoints/`.
"""
