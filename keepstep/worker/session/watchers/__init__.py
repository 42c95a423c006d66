"""Watches a training rank for stalls, NCCL errors and NaN, in both modes.

The modules are independent. Start with `stall_watch.py`. The tests are in `tests/integration/recovery/` and
`tests/cuda/`.
"""
