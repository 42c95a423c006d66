"""The controller's HTTP and WebSocket server."""
