"""The subcommands of `keepstep submit`, one module per scheduler.

Tests: `tests/unit/cli/test_submit_options.py`, `tests/unit/platforms/` and `tests/schedulers/`.
"""
