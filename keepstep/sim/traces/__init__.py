"""Reads failure traces, including Slurm's records, for `keepstep simulate` and `keepstep cost`.

Start with `trace.py`.

Tests: `tests/unit/cli/test_traces.py` and `tests/unit/cli/test_trace_rows.py`.
"""
