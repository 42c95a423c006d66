"""Decide whether a migration should copy GPU state while training continues. The rates are assumed, not measured."""

from __future__ import annotations

STAGED_BYTES_PER_S = 2e9  # one TCP connection, through pinned buffers
NCCL_BYTES_PER_S = 10e9
NCCL_SETUP_S = 1.0


def reason_to_skip(*, state_bytes: int, gradient_bytes: int, window_s: float, nccl: bool) -> str | None:
    """Return why a pre-copy would be wasted, or None to try one. `window_s` is how long the state is unchanged."""
    if state_bytes / STAGED_BYTES_PER_S > window_s:
        return f"{state_bytes / 1e6:.0f} MB of GPU state cannot be copied within one step"
    # Even after a pre-copy, the job waits while the last step's gradients are staged.
    if nccl and gradient_bytes / STAGED_BYTES_PER_S > NCCL_SETUP_S + state_bytes / NCCL_BYTES_PER_S:
        return "sending all state over NCCL is expected to be faster than sending the gradients over TCP"
    return None
