"""The worker process: its start, its devices, its connection to the agent and its exit.

Tests: `tests/unit/worker/process/`.
"""
