"""Health sources, one module per system. Each implements `keepstep.monitor.source.Source`.

Tests: `tests/unit/monitor/sources/`.
"""
