"""Select the implementation of `keepstep.init`: protected, or the fallback if PyTorch lacks a required
feature.

The choice is made before importing the protected implementation, whose own imports may be missing.
"""

from __future__ import annotations

from typing import Any

# First, because transparent mode's hooks are installed when this import ends, and they import the trainer.
import torch  # noqa: F401

from keepstep.worker.process import torch_internals


def load(name: str) -> Any:
    """Return `init` or `Run` from the selected implementation."""
    missing = torch_internals.missing_required()
    if missing:
        from keepstep.model_aware import fallback

        fallback.REASON = torch_internals.explain(missing)
        return getattr(fallback, name)
    from keepstep.model_aware import api

    return getattr(api, name)
