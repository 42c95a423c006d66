"""The checkpoint types and barrier values that the controller, agents and workers share."""
