"""Classify an exception as caused by a lost peer, the hardware or the script.

The rules are explicit patterns, so that a classification is easy to explain. CUDA, NCCL and I/O errors are
hardware errors, a broken gloo connection means a lost peer, and everything else is a script error.
"""

from __future__ import annotations

import errno
import re

HARDWARE_ERRNO = frozenset({errno.EIO, errno.EREMOTEIO, errno.ENXIO, errno.ENODEV, errno.ESTALE})
HARDWARE_TEXT = re.compile(
    r"CUDA error|CUBLAS_STATUS|CUDNN_STATUS|NCCL|uncorrectable ECC|device-side assert|a kernel is stuck", re.I
)
# A device-side assert is an index error in the script, and out-of-memory means its batch is too large.
# Some PyTorch releases end every CUDA error with advice on "device-side assertions".
SCRIPT_TEXT = re.compile(r"device-side assert\b|out of memory", re.I)
# What a healthy GPU reports after reading an aborted collective's output, or a dead peer's memory.
AFTER_ABORT_TEXT = re.compile(r"device-side assert\b|illegal memory access|launch failure|peer", re.I)
PEER_TEXT = re.compile(
    r"gloo.*(Connection closed by peer|Connection reset|Broken pipe|Read error|Write error|Socket closed|Timed out)",
    re.I | re.S,
)
# How gloo and c10d reject a collective's arguments. NCCL's backend raises ValueError or TypeError for most.
ARGUMENT_TEXT = re.compile(
    r"ProcessGroupGloo::\w+: (invalid|requires|unsupported|Incorrect)|Invalid scalar type|Cannot use ReduceOp"
    r"|Split sizes doesn't match|Number of tensor splits|Tensor's dim 0 does not divide|Tensors must be contiguous"
)

# The source location and the generic advice that gloo adds to its errors.
GLOO_DECORATION = re.compile(r"\[/\S+:\d+\] |\. This is typically caused by.*", re.S)


def shorten_error(reason: str) -> str:
    """Strip gloo's source location and generic advice from an error message."""
    return GLOO_DECORATION.sub("", reason)


def lost_peer(error: BaseException) -> str | None:
    """Return the first line of `error` if it indicates a lost peer, else None."""
    if isinstance(error, RuntimeError) and PEER_TEXT.search(str(error)):
        return str(error).splitlines()[0][:200]
    return None


def is_invalid_argument(error: BaseException) -> bool:
    """Whether a collective failed because of what the script passed to it."""
    return ARGUMENT_TEXT.match(str(error)) is not None


def is_hardware(error: BaseException) -> bool:
    """Return whether `error` indicates a hardware fault."""
    if isinstance(error, OSError):
        return error.errno in HARDWARE_ERRNO
    text = str(error)
    if isinstance(error, RuntimeError) and HARDWARE_TEXT.search(text):
        return not SCRIPT_TEXT.search(text)
    return False
