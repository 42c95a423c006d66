"""The fleet monitor: clock synchronisation, one-way delays and fault localisation from a mesh of UDP probes.

Tests: `tests/unit/monitor/network/` and `tests/integration/network/`.
"""
