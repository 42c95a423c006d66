"""Apply the rule of `keepstep.core.detection.rule` to silent workers, nodes and GPUs, in both modes.

Start with `silence.py`.

Tests: `tests/unit/core/job/suspicions/` and `tests/sim/test_disturbances.py`.
"""
