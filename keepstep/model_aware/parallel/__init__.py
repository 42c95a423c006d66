"""Reset and re-rank DDP, FSDP2, device meshes and pipeline schedules.

Tests: `tests/unit/model_aware/parallel/`.
"""
