"""The controller's rules for the end of a job, and for ranks that leave too early.

Start with `shutdown.py`. The tests are in `tests/unit/core/job/ending/`.
"""
