"""The prober, which runs on every host.

Tests: `tests/unit/monitor/network/probing/` and `tests/integration/network/test_prober.py`.
"""
