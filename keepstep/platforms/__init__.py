"""Integrations with cluster schedulers."""
