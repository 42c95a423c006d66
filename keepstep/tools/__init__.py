"""The logic of the commands that analyze or test a job. Their options are in `keepstep.cli`.

Start with the package that is named after the command, such as `prove/` or `doctor/`. `local_job.py` starts
and observes a job for such a command.

Tests: `tests/unit/tools/`.
"""
