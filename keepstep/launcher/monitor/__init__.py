"""The standalone fleet monitor: one collector, and the hosts that join it."""
