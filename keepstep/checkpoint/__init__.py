"""Checkpoint storage for both modes. docs/reference/checkpoint-format.md describes the files.

Importing `layout`, `manifest` or `reader` does not import torch. Agents list, commit and delete checkpoints.
"""
