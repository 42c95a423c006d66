"""The steps of a recovery that both modes share, and the sources of a replacement's state.

Start with `recovery_steps.py`. The tests are in `tests/integration/recovery/`.
"""
