"""Watches a training rank for stalls, NCCL errors and NaN, in both modes.

The modules are independent. Start with `stall_watch.py`.

Tests: `tests/integration/recovery/test_stalled_network.py`, `tests/cuda/test_failures.py` and
`tests/cuda/test_nan_weights.py`.
"""
