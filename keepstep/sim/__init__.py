"""A deterministic cluster simulator that runs the production state machines with seeded fault injection."""
