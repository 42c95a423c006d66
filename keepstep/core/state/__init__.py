"""The controller's state: membership, generations, nodes, incidents and configuration."""
