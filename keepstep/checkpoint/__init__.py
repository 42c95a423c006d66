"""Checkpoint storage for both modes. keepstep/checkpoint/README.md describes the files.

Start with `layout.py` for the files' names, then read `writer.py` and `reader.py`. Agents list, commit and
delete checkpoints, so importing `layout`, `manifest` or `reader` does not import torch.

Tests: `tests/unit/checkpoint/`.
"""
