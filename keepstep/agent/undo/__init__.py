"""The agent's part of the undo log, in both modes. Start with `service.py`.

`keepstep/checkpoint/undo_log.py` has the formats, and `keepstep/transparent/undo/README.md` the design.

Tests: `tests/unit/transparent/undo/`.
"""
