"""`make test-gpu`: what a real GPU can show and the stub cannot. Start with `parts.py`."""
