"""Asynchronous saves of `torch.distributed.checkpoint`, which a recovery repeats. Start with `saves`.

Tests: `tests/stacks/test_asynchronous_save.py` and `tests/cuda/test_asynchronous_save.py`.
"""
