"""The campaign's profile of hangs: ranks that sleep or spin, once, every time, or during a recovery."""
