"""Terminal renderings of job status and incidents, shared by the launcher, tools and commands.

Tests: `tests/unit/client/views/`.
"""
