"""Records what a script's setup reads, in both modes. Start with `setup_recorder.py`. Must not import torch.

Tests: `tests/unit/worker/process/inputs/`.
"""
