"""The logic behind the analysis and test commands."""
