"""The profile of the campaign that disturbs jobs, but injects no fault. Start with `plan.py`."""
