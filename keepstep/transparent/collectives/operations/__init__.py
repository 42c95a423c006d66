"""Single collectives and the log that keeps them for a replay. Start with `log`."""
