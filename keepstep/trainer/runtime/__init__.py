"""The worker process: its session with the agent, its environment and its exit."""
