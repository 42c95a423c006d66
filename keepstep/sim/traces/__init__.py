"""Reads failure traces, including Slurm's records, for `keepstep simulate` and `keepstep cost`.

Start with `trace.py`. The tests are in `tests/unit/cli/test_traces.py`.
"""
