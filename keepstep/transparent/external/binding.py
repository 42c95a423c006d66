"""Applies one `ExternalResource` to its library: silences its functions, and keeps its instances out of snapshots."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import gc
import inspect
import sys
import traceback
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple

from keepstep.patching.declarations import locate
from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.census import exemptions
from keepstep.transparent.external import placeholders
from keepstep.transparent.external.api import ExternalResource, SilencedCall
from keepstep.transparent.snapshot import SnapshotRule, register_rule
from keepstep.transparent.snapshot.modules import namespace_of, type_name

WHY_LEFT_OUT = "the connections and buffers of an external resource, which a replacement attaches again"


@dataclasses.dataclass(frozen=True, slots=True)
class ResourceState:
    """A description in a snapshot. A drill has no real resources, and does not compare what Keepstep's objects hold."""

    description: Any


class _StateRule(SnapshotRule):
    def capture(self, obj: ResourceState) -> object:
        return obj.description

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return ResourceState(state)


register_rule(ResourceState, _StateRule())


@dataclasses.dataclass(slots=True)
class _SkippedConstructor:
    """A silenced call of `__init__`. `call` lacks the instance, which the script may drop."""

    instance: Callable[[], Any]
    call: SilencedCall
    was_captured: bool = False


class _RestoredInstance(NamedTuple):
    obj: Any
    state: Any


class ResourceBinding(SnapshotRule):
    """One resource in this process, and the snapshot rule of its classes.

    Attributes:
        is_silent: True from the start of the sandbox until `attach`. That is after the sandbox has ended, because
            the script's threads must not use the warm-up's instances during the restore.
    """

    why_rest_is_left_out = WHY_LEFT_OUT

    def __init__(self, resource: ExternalResource, patches: Patches) -> None:
        self.is_silent = sandbox.active()
        # Without a description, only the script's own code can make an instance.
        self.needs_existing = type(resource).describe is ExternalResource.describe
        self._resource = resource
        self._patches = patches
        self._has_failed = False
        # Both by the instance's id.
        self._skipped: dict[int, _SkippedConstructor] = {}
        self._restored: dict[int, _RestoredInstance] = {}

    def install(self, module: ModuleType) -> None:
        """Patch the library.

        A rank gets the same patches as a spare. A snapshot holds the functions and classes of the user's own modules,
        so a drill's restore would otherwise put the real ones back.
        """
        resource = self._resource
        resource._install(module, self._patches)
        # The registry's patches call the original if a handler fails, which a silenced function must never do.
        unguarded = Patches()
        self._patches.on_remove(unguarded.remove)
        for name in resource.silenced:
            self._silence(name, unguarded)
        for name in resource.classes:
            cls = getattr(*self._locate(name))
            register_rule(cls, self, self._patches)
            exemptions.CLASSES[type_name(cls)] = WHY_LEFT_OUT

    def _locate(self, name: str) -> tuple[Any, str]:
        return locate(name if ":" in name else f"{self._resource.module}:{name}")

    def _guarded(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Return the function's result, or report its exception and return None."""
        try:
            return function(*args, **kwargs)
        except Exception as error:
            if not self._has_failed:
                self._has_failed = True
                with contextlib.suppress(OSError, ValueError):
                    traceback.print_exc()
            self._patches.report(error)
            return None

    # ---- silencing ------------------------------------------------------------------------------

    def _silence(self, name: str, patches: Patches) -> None:
        owner, attribute = self._locate(name)
        original = getattr(owner, attribute)
        declared = inspect.getattr_static(owner, attribute, original)
        replacement: Any
        if isinstance(declared, staticmethod | classmethod):
            replacement = type(declared)(self._wrap(name, declared.__func__))
        elif isinstance(declared, property):
            replacement = declared.getter(self._wrap(name, declared.fget))
        else:
            replacement = self._wrap(name, original)
        patches.assign(owner, attribute, replacement)
        if isinstance(owner, ModuleType):
            for module, alias in _imported_names(original):
                patches.assign(module, alias, replacement)

    def _wrap(self, name: str, original: Any) -> Callable[..., Any]:
        if isinstance(original, type) or not callable(original):
            raise TypeError(f"{name} is not a function, a method or a property")

        def call(*args: Any, **kwargs: Any) -> Any:
            if self.is_silent:
                return self._substitute(SilencedCall(name, args, kwargs, original))
            return original(*args, **kwargs)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            if self.is_silent:
                return self._substitute(SilencedCall(name, args, kwargs, original))
            return await original(*args, **kwargs)

        return functools.wraps(original)(call_async if inspect.iscoroutinefunction(original) else call)

    def _substitute(self, call: SilencedCall) -> Any:
        result = self._guarded(self._resource.substitute, call)
        if type(result) is str:
            placeholders.add(result)
        if not call.name.endswith(".__init__"):
            return result
        obj = call.args[0]
        instance = weakref.ref(obj) if type(obj).__weakrefoffset__ else lambda: obj
        self._skipped[id(obj)] = _SkippedConstructor(instance, dataclasses.replace(call, args=call.args[1:]))
        return None

    # ---- snapshots ------------------------------------------------------------------------------

    def capture(self, obj: Any) -> object:
        if (skipped := self._skipped.get(id(obj))) is not None:
            skipped.was_captured = True
        if (restored := self._restored.get(id(obj))) is not None:
            return restored.state
        if self.needs_existing:
            return None
        if self._resource._describes_silenced:
            return self._guarded(self._resource.describe, obj)
        return ResourceState(None if self.is_silent else self._guarded(self._resource.describe, obj))

    def restore(self, obj: Any, state: Any) -> None:
        self._restored[id(obj)] = _RestoredInstance(obj, state)

    def describe_library(self) -> object:
        """Return the resource's description of its library, or None."""
        return None if self.is_silent else self._guarded(self._resource.describe_library)

    def before_restore(self) -> None:
        """Forget the instances of an earlier restore, which the rank may have dropped since."""
        self._restored.clear()

    def follow(self, library_description: object) -> None:
        """End a restore in the sandbox."""
        self._guarded(self._resource._follow, library_description)

    def attach(self, library_description: object) -> None:
        """Attach the restored instances, and then the library. Call it once `is_silent` is False."""
        resource = self._resource
        has_own_attach = type(resource).attach is not ExternalResource.attach
        if any(
            not skipped.was_captured and skipped.instance() is not None for skipped in self._skipped.values()
        ):
            gc.collect()  # an instance that the script has dropped may be in a reference cycle
        for key, skipped in list(self._skipped.items()):
            # An instance that no snapshot reaches belongs to a library, and has no description.
            is_needed = not has_own_attach if key in self._restored else not skipped.was_captured
            if is_needed and (obj := skipped.instance()) is not None:
                self._guarded(skipped.call.original, obj, *skipped.call.args, **skipped.call.kwargs)
        for obj, state in self._restored.values():
            description = state.description if isinstance(state, ResourceState) else state
            self._guarded(resource.attach, obj, description)
        self._skipped.clear()
        self._restored.clear()
        self._guarded(resource.attach_library, library_description)


def _imported_names(function: object) -> list[tuple[ModuleType, str]]:
    """Return the global variables that hold `function`, such as those of `from library import function as alias`."""
    return [
        (module, name)
        for module in list(sys.modules.values())
        if issubclass(type(module), ModuleType)
        for name, value in list(namespace_of(module).items())
        if value is function
    ]
