"""Finds the links and switches that each probe flow crosses."""
