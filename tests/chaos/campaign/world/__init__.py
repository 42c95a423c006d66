"""The profile of the campaign in which files and machines change between faults. Start with `run.py`."""
