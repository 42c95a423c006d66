"""Collect stacks, flight recorder entries and host readings for an incident."""
