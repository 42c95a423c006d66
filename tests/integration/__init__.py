"""End-to-end tests with real processes, gloo and signals."""
