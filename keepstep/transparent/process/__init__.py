"""Transparent mode: the script's interpreter, environment, clocks and thread pools.

Start with `launch.py` for how the process was started, or `cpython.py` for its frames. Importing this package
must not import torch.

Tests: `tests/unit/transparent/process/`.
"""
