"""Read and control a running or finished job, for the commands and the dashboard.

Start with `job.py`, which finds a job by its run directory or its controller's address. `views/` formats the
answers for a terminal.

Tests: `tests/unit/client/`.
"""
