"""The agent's connection to the controller, and its part in controller failover."""
