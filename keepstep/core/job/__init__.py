"""The controller's state machine, and all rules that change `JobState`. Start with `machine.py`.

Tests: `tests/unit/core/job/`.
"""
