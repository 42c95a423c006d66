"""Classify an exception as caused by a lost peer, the hardware or the script.

The rules are explicit patterns, so that a classification is easy to explain. CUDA, NCCL and I/O errors are
hardware errors, a broken gloo connection means a lost peer, and everything else is a script error.
Scripts and libraries wrap errors, so the exceptions that led to one count too.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from keepstep.inputs.storage_errnos import DEVICE_ERRNOS

HARDWARE_TEXT = re.compile(r"(CUDA|\bHIP) error|(CU|HIP)BLAS_STATUS|CUDNN_STATUS|NCCL", re.I)
# How the driver and cuBLAS describe a broken device. Whichever library calls CUDA next adds its own prefix.
BROKEN_DEVICE_TEXT = re.compile(
    r"uncorrectable (ECC|NVLink)|unspecified launch failure|the launch timed out|hardware stack error"
    r"|an illegal (memory access|instruction) was|invalid access of peer GPU memory"
    r"|(CUDA|\bHIP\b)[^:]*: (unknown error|misaligned address)|the function failed to launch on the GPU",
    re.I,
)
# An index error in the script. Some PyTorch releases end every CUDA error with advice on "device-side assertions".
DEVICE_ASSERT_TEXT = re.compile(r"device-side assert\b", re.I)
OUT_OF_MEMORY_TEXT = re.compile(r"out of memory", re.I)  # the script's batch is too large
# CUDA's errors 900 to 908: a call has broken the rules of a graph's capture.
CAPTURE_TEXT = re.compile(r"(CUDA|HIP) error: .*captur(e|ing)")
# What a healthy GPU reports after reading an aborted collective's output, or a dead peer's memory.
AFTER_ABORT_TEXT = re.compile(r"device-side assert\b|illegal memory access|launch failure|peer", re.I)
PEER_TEXT = re.compile(
    r"gloo.*(Connection closed by peer|Connection reset|Broken pipe|Read error|Write error|Socket closed|Timed out)",
    re.I | re.S,
)
# `ncclGetErrorString` of the results that report a fault, and timeouts. PyTorch gives Python no result code.
NCCL_FAULT_TEXT = re.compile(
    r"unhandled (cuda|system) error|internal error|remote process exited|time(d )?out", re.I
)

# The source location and the generic advice that gloo adds to its errors.
GLOO_DECORATION = re.compile(r"\[/\S+:\d+\] |\. This is typically caused by.*", re.S)

# Stands in for the GPU's answer once `keepstep prove` has injected an error, which also works without a GPU.
injected_device_error: Exception | None = None


def shorten_error(reason: str) -> str:
    """Strip gloo's source location and generic advice from an error message."""
    return GLOO_DECORATION.sub("", reason)


def lost_peer(error: BaseException) -> str | None:
    """Return the first line of `error` if it indicates a lost peer, else None."""
    if isinstance(error, RuntimeError) and PEER_TEXT.search(str(error)):
        return str(error).splitlines()[0][:200]
    return None


def is_hardware(error: BaseException) -> bool:
    """Return whether `error`, or an exception that led to it, indicates a hardware fault."""
    return hardware_cause(error) is not None


def hardware_cause(error: BaseException, device_error: Exception | None = None) -> BaseException | None:
    """Return the evidence that a hardware fault has caused `error`, or None.

    Args:
        device_error: The exception with which the GPU has just answered a query.
    """
    if isinstance(error, KeyboardInterrupt):
        return None
    device_error = device_error or injected_device_error
    chain = [cause for cause in chain_of(error) if isinstance(cause, RuntimeError | OSError)]
    # After an assert, every library fails in its own words.
    if any(DEVICE_ASSERT_TEXT.search(str(cause)) for cause in (*chain, device_error)):
        return None
    if device_error is not None and BROKEN_DEVICE_TEXT.search(str(device_error)):
        return device_error
    return next(filter(_describes_hardware, chain), None)


def unintended_cause(error: BaseException) -> Exception | None:
    """Return `error`, or the exception that has led to this exit. None for a deliberate exit or an interrupt."""
    chain = list(chain_of(error))
    if any(isinstance(cause, KeyboardInterrupt) for cause in chain):
        return None
    return next((cause for cause in chain if isinstance(cause, Exception)), None)


def chain_of(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and the exceptions that led to it, also those that `from None` hides."""
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()
    while pending:
        cause = pending.pop()
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        pending += [cause.__context__, cause.__cause__]
        if isinstance(cause, BaseExceptionGroup):
            pending += cause.exceptions


def _describes_hardware(error: RuntimeError | OSError) -> bool:
    if isinstance(error, OSError):
        return error.errno in DEVICE_ERRNOS
    text = str(error)
    if OUT_OF_MEMORY_TEXT.search(text) or CAPTURE_TEXT.search(text):
        return False
    return bool(HARDWARE_TEXT.search(text) or BROKEN_DEVICE_TEXT.search(text))
