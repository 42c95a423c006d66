"""Runs collectives on one generation's inner groups, and agrees on their replay. Start with `dispatcher`."""
