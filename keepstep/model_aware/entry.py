"""Select the implementation of `keepstep.init`: protected, or the fallback if PyTorch lacks a required
feature.

The choice is made before importing the protected implementation, whose own imports may be missing.
"""

from __future__ import annotations

from typing import Any

# First, because transparent mode's hooks are installed when this import ends, and they import the trainer.
import torch

from keepstep.worker.process import torch_internals


def load(name: str) -> Any:
    """Return `init` or `Run` from the selected implementation."""
    if missing := torch_internals.missing_required():
        reason = torch_internals.explain(missing)
    else:
        try:
            from keepstep.model_aware import api
        except Exception as error:  # an incompatible PyTorch can raise anything
            reason = (
                f"Keepstep cannot be loaded with PyTorch {torch.__version__}: {type(error).__name__}: {error}"
            )
        else:
            return getattr(api, name)
    from keepstep.model_aware import fallback

    fallback.REASON = reason
    return getattr(fallback, name)
