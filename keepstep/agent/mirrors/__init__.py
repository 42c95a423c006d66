"""Mirrors of other ranks' shards in this node's host memory.

Tests: `tests/unit/agent/mirrors/`.
"""
