"""Fault tolerance for distributed PyTorch training. The public API is imported lazily.

Tests: `tests/unit/`, `tests/transparent/` and `tests/integration/`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from keepstep.model_aware.api import Run as Run
    from keepstep.model_aware.api import init as init
    from keepstep.transparent.external.api import ExternalResource as ExternalResource
    from keepstep.transparent.external.api import SilencedCall as SilencedCall
    from keepstep.transparent.external.api import register_resource as register_resource

__version__ = "0.8.0.dev0"
__all__ = ["ExternalResource", "KeepstepError", "Run", "SilencedCall", "init", "register_resource"]


def __getattr__(name: str) -> Any:
    """Import the trainer, and therefore torch, on first use. The CLI never triggers this."""
    if name in ("Run", "init"):
        from keepstep.model_aware import entry

        return entry.load(name)
    if name in ("ExternalResource", "SilencedCall", "register_resource"):
        from keepstep.transparent.external import api

        return getattr(api, name)
    if name == "KeepstepError":
        from keepstep.errors import KeepstepError

        return KeepstepError
    raise AttributeError(f"module 'keepstep' has no attribute {name!r}")
