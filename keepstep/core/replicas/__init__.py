"""Track which ranks hold equal state, and respond when they diverge."""
