"""The drill: a separate process restores a live rank's snapshot, repeats its next steps and compares the results.

`launcher` starts it from a spare, and `source` serves it on the rank. This module must not import torch.
"""
