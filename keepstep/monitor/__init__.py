"""Monitor the health of nodes and networks. `keepstep.core.policy` acts on the resulting signals.

Start with `source.py`, the interface by which `sources/` turns each system's data into signals. `runner.py`
polls the sources, and `network/` probes the links between nodes.

Tests: `tests/unit/monitor/`.
"""
