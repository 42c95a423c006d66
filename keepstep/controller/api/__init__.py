"""The controller's HTTP and WebSocket server.

Tests: `tests/unit/controller/api/`.
"""
