"""Transparent mode: protects an unmodified script by snapshots of its stack and heap."""
