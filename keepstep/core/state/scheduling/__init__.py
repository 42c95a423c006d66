"""The controller's state of where ranks and spares run. The rules are in `keepstep.core.job.scheduling`.

Tests: `tests/unit/core/job/`.
"""
