"""The controller's state of what protects each rank. The rules are in `keepstep.core.job.protection`.

Tests: `tests/unit/core/job/`.
"""
