"""`never_compile`, for the hooks that PyTorch may call below a compiled function."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import torch


def never_compile(function: Callable[..., Any]) -> None:
    """Keep `torch.compile` from taking over a function, and its callees, when eager code calls it."""
    # Only transparent mode requires these names, and it checks for them first.
    with contextlib.suppress(AttributeError):
        frames: Any = torch._C._dynamo.eval_frame
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))
