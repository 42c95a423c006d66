"""Settings from flags, the environment and files, and their validation.

Start with `settings.py`, which declares the settings. `options.py` resolves them and checks them against each
other.

Tests: `tests/unit/config/`.
"""
