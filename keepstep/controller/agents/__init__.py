"""The controller's connections to its agents."""
