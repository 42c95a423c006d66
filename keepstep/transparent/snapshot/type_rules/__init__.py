"""Snapshot rules for the types of the standard library and of PyTorch. Start with `standard_rules`."""
