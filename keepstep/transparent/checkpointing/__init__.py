"""Checkpoints of unmodified scripts. See docs/design/checkpoints.md.

This file must not import torch: `start` runs before the script does.
"""
