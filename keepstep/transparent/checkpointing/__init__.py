"""Checkpoints of unmodified scripts. See README.md.

This file must not import torch: `start` runs before the script does.
"""
