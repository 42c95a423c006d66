"""The external resources of this process: their adapters, and their joint state in a snapshot."""

from __future__ import annotations

import functools
import importlib
from types import ModuleType

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent import notices, sandbox
from keepstep.transparent.census import exemptions
from keepstep.transparent.external.api import ExternalResource
from keepstep.transparent.external.binding import WHY_LEFT_OUT, ResourceBinding, ResourceState
from keepstep.transparent.sandbox.network import downloads

_bindings: dict[type[ExternalResource], ResourceBinding] = {}
_last = ResourceState(())


def adapter_for(resource: type[ExternalResource]) -> Adapter:
    """Return the adapter that applies `resource`. Its integration declares the exempt modules."""
    return Adapter(
        module=resource.module,
        targets=tuple(dict.fromkeys((*resource.classes, *resource.silenced, *resource._targets))),
        install=functools.partial(_bind, resource),
        consequence=resource.consequence,
        before_torch=True,
    )


def integration_for(
    *resources: type[ExternalResource],
    name: str,
    purpose: str,
    distributions: tuple[str, ...] = (),
    tested: tuple[str, ...] = (),
) -> Integration:
    """Return the integration of a library. Each of its resources is installed, or fails, by itself."""

    def declare() -> None:
        for resource in resources:
            for module in resource.exempt_modules:
                exemptions.exempt(module, WHY_LEFT_OUT)

    return Integration(
        name=name,
        distributions=distributions,
        tested=tested,
        purpose=purpose,
        adapters=tuple(map(adapter_for, resources)),
        declare=declare,
    )


def _bind(resource: type[ExternalResource], module: ModuleType, patches: Patches) -> None:
    downloads.ROLES.setdefault(resource.module, downloads.CallerRole.DECLARED)
    binding = ResourceBinding(resource(), patches)
    binding.install(module)
    _bindings[resource] = binding
    patches.on_remove(functools.partial(_bindings.pop, resource, None))


def _stored_key(resource: type[ExternalResource]) -> str:
    return f"{resource.module}:{resource.__name__}"


def capture() -> ResourceState:
    """Return the descriptions of the libraries at a commit point, for the snapshot."""
    global _last
    descriptions = {
        _stored_key(resource): description
        for resource, binding in list(_bindings.items())
        if (description := binding.describe_library()) is not None
    }
    state = ResourceState(tuple(sorted(descriptions.items())))
    try:
        has_changed = state != _last
    except Exception:  # a description holds something like an array
        has_changed = True
    if has_changed:
        _last = state
    return _last


def before_restore() -> None:
    """Call before each restore of the heap."""
    for binding in list(_bindings.values()):
        binding.before_restore()


def after_restore(state: ResourceState) -> None:
    """Continue from a result of `capture`. Outside the sandbox, this ends the silence and attaches the resources."""
    descriptions = dict(state.description)
    for key in descriptions:
        module = key.partition(":")[0]
        try:
            importlib.import_module(module)  # the lost rank may have imported it after its first step
        except Exception as error:
            notices.add(f"a replacement cannot import {module} ({error!r}), so it is not attached again")
    bindings = dict(_bindings)
    # One resource may connect through another.
    for binding in bindings.values():
        binding.is_silent = sandbox.active()
    for resource, binding in bindings.items():
        # Releases up to 0.3.0 stored a description under the module's name alone.
        description = descriptions.get(_stored_key(resource), descriptions.get(resource.module))
        if binding.is_silent:
            binding.follow(description)
        else:
            binding.attach(description)
