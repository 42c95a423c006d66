"""The list of all integrations, and their installation in a worker or a drill. Must not import torch."""

from __future__ import annotations

import functools
import importlib
import pkgutil

from keepstep.patching.declarations import Integration
from keepstep.patching.registry import IntegrationRegistry
from keepstep.transparent import integrations, notices

registry = IntegrationRegistry(notices.add)


@functools.cache
def built_in() -> list[Integration]:
    """Return the `INTEGRATIONS` of every module and package in this folder."""
    found: list[Integration] = []
    for entry in pkgutil.iter_modules(integrations.__path__, f"{integrations.__name__}."):
        try:
            found += getattr(importlib.import_module(entry.name), "INTEGRATIONS", ())
        except Exception as error:  # as on a Python that is too new for snapshots
            notices.add(
                f"{entry.name} cannot be loaded ({error!r}), so its library may not survive a failure"
            )
    return found


@functools.cache
def declare() -> None:
    """Register all that goes by name. Call it before entering the sandbox, which needs the native file functions."""
    for integration in built_in():
        if integration.declare is not None:
            integration.declare()


@functools.cache
def watch() -> None:
    """Adapt each library once it is imported. Call it before the script starts, but after entering the sandbox."""
    declare()
    for integration in built_in():
        registry.watch(integration)


def install() -> None:
    """Like `watch`, also for the adapters that need torch and Keepstep's hooks in it."""
    watch()
    registry.torch_is_ready()
