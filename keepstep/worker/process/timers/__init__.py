"""The script's own timers, which stand still while Keepstep holds its process. Both modes. Must not import torch.

Start with `table.py`, which has the rules. `patches.py` finds the timers, and `session/timer_holds.py` the holds.

Tests: `tests/unit/worker/process/test_timers.py` and `tests/transparent/test_timers.py`.
"""
