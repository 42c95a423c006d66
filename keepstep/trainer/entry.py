"""`keepstep.init` for the PyTorch that is installed: the protected one, or, where a required piece is missing, none.

What the protected one imports may be missing itself, so that is decided before any of it is loaded.
"""

from __future__ import annotations

from typing import Any

from keepstep.trainer import torch_internals


def load(name: str) -> Any:
    """`init` or `Run`."""
    missing = [
        piece for piece in torch_internals.missing() if piece.purpose not in torch_internals.OPTIONAL_FEATURES
    ]
    if missing:
        from keepstep.trainer import fallback

        fallback.REASON = torch_internals.explain(missing)
        return getattr(fallback, name)
    from keepstep.trainer import api

    return getattr(api, name)
