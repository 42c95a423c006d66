"""Model-aware mode: protects a script that calls `keepstep.init()` and registers its state. Start with `api.py`."""
