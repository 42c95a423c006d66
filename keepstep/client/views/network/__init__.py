"""Terminal and SVG views of the fleet monitor's documents.

Tests: `tests/unit/client/views/test_network_drawings.py` and `tests/unit/cli/test_net.py`.
"""
