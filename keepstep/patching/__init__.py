"""The one mechanism by which Keepstep changes other people's code. It needs only the standard library.

Start with `patches.py`, which replaces attributes and can undo that. `registry.py` installs the patches for a
library wholly or not at all.

Tests: `tests/unit/patching/`.
"""
