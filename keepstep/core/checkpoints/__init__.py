"""The controller's decisions about checkpoints: when to save, what to resume from, and the save before a stop."""
