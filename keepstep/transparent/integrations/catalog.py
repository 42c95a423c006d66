"""The list of all integrations, and their installation in a worker or a drill. Must not import torch."""

from __future__ import annotations

import functools
import importlib
import importlib.metadata
import pkgutil
import sys

from keepstep.patching.declarations import Integration
from keepstep.patching.registry import IntegrationRegistry
from keepstep.transparent import integrations, notices
from keepstep.transparent.external import api

ENTRY_POINT_GROUP = "keepstep.resources"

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
    # The integrations have imported this module, unless it cannot be loaded on this Python.
    if (rules := sys.modules.get("keepstep.transparent.snapshot.rules")) is not None:
        rules.declaring_functions.append(declare)


@functools.cache
def watch() -> None:
    """Adapt each library once it is imported. Call it before the script starts, but after entering the sandbox."""
    declare()
    for integration in built_in():
        registry.watch(integration)
    api.subscribe(_watch_resource)
    _load_plugins()


def _watch_resource(resource: type[api.ExternalResource]) -> None:
    try:
        from keepstep.transparent.external.service import integration_for
    except Exception:  # this Python has no snapshots, which `built_in` has reported
        return
    name = f"{resource.__name__} for {resource.module}"
    integration = integration_for(resource, name=name, purpose="An external resource of the user.")
    if integration.declare is not None:
        integration.declare()
    registry.watch(integration)


def _load_plugins() -> None:
    """Register the external resources that installed packages name in their entry points."""
    try:
        entries = importlib.metadata.entry_points(group=ENTRY_POINT_GROUP)
    except Exception as error:
        notices.add(
            f"the installed packages' entry points cannot be read ({error!r}), so no plugin is loaded"
        )
        return
    for entry in entries:
        try:
            api.register_resource(entry.load())
        except (Exception, SystemExit) as error:
            notices.add(
                f"the plugin {entry.name} ({entry.value}) cannot be loaded ({error!r}), "
                f"so {api.ExternalResource.consequence}"
            )


def install() -> None:
    """Like `watch`, also for the adapters that need torch and Keepstep's hooks in it."""
    watch()
    registry.torch_is_ready()
