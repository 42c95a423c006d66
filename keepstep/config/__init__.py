"""Settings from flags, the environment and files, and their validation."""
