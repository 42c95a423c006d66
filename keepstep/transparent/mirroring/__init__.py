"""Mirrors in transparent mode: feeding them at commit points, and restoring a rank from one."""
