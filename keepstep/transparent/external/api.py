"""The public `ExternalResource` class and its registration. Outside transparent mode, they have no effect."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from keepstep.patching.patches import Patches


@dataclass(frozen=True, slots=True)
class SilencedCall:
    """A call that a warm-up or a drill has not made.

    Attributes:
        name: The function's entry in `ExternalResource.silenced`.
        args: The positional arguments. Those of a method begin with the instance.
        kwargs: The keyword arguments.
        original: The real function, for a library that has a harmless mode of its own.
    """

    name: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    original: Callable[..., Any]


class ExternalResource:
    """Base class that tells transparent mode how a library reaches something outside the process.

    Each process makes one instance of a registered subclass, once `module` is imported. All methods are optional. An
    exception in one becomes a notice in the job's status, and never reaches the script.

    Attributes:
        module: The module that has the names below. Write `other.module:name` for one in a module that it imports.
        classes: Classes whose instances a snapshot does not copy. This includes their subclasses.
        silenced: Functions, methods (`Client.send`, `Client.__init__`) and properties that a spare, a warm-up or a
            drill must not call.
        exempt_modules: Installed modules or packages whose global variables may change, because they hold only
            connections and caches.
        consequence: Ends the notice if the resource does not work.
    """

    module: str
    classes: tuple[str, ...] = ()
    silenced: tuple[str, ...] = ()
    exempt_modules: tuple[str, ...] = ()
    consequence: str = "a warm-up may reach its service, and a replacement may not be attached to it"

    def substitute(self, call: SilencedCall) -> Any:
        """Return the result of a silenced call, on the caller's thread. By default, or if this raises, it is None."""
        return None

    def describe(self, obj: Any) -> object:
        """Return what `attach` needs to know about an instance of `classes`, such as an address and an ID.

        A rank calls this at every commit point, so it must be quick. The result becomes part of the snapshot.
        """
        return None

    def attach(self, obj: Any, description: Any) -> None:
        """Connect an instance of `classes`, in a process that takes over a rank or resumes from a checkpoint.

        No call is silenced any more. The script's variables are restored, but the values of its tensors are not.
        The other ranks wait meanwhile. If a subclass does not define this method, a silenced `__init__` is called
        with the warm-up's arguments instead.

        Args:
            obj: The warm-up's instance. If the subclass defines `describe` and the rank made the instance after
                its first step, this is an instance without attributes.
            description: The result of `describe` at the restored commit point.
        """

    def describe_library(self) -> object:
        """Return the state that belongs to no instance, such as the active run, or None.

        A rank calls this at every commit point. Return strings, bytes, numbers and tuples of them.
        """
        return None

    def attach_library(self, description: Any) -> None:
        """Continue from a result of `describe_library`, which may be None. It follows all calls of `attach`."""

    # The rest is for Keepstep's own integrations.

    #: What `_install` patches or needs, in the form of `silenced`.
    _targets: tuple[str, ...] = ()
    #: Whether `describe` also works on a silenced instance, and gives what it gives in a rank. A job that resumes with
    #: changes can then tell that the script asks for something else.
    _describes_silenced = False

    def _install(self, module: ModuleType, patches: Patches) -> None:
        """Make further changes to the library, without importing torch. Silencing takes precedence over them."""

    def _follow(self, description: Any) -> None:
        """Take on a result of `describe_library` after a restore in the sandbox, where calls stay silenced."""


_Resource = TypeVar("_Resource", bound=type[ExternalResource])

_registered: list[type[ExternalResource]] = []
_subscribers: list[Callable[[type[ExternalResource]], None]] = []


def register_resource(resource: _Resource) -> _Resource:
    """Apply a subclass of `ExternalResource` to this process. It also works as a class decorator.

    Call it on every rank, before the script first uses the library and before its first step.

    Returns:
        `resource`.

    Raises:
        TypeError: If `resource` is not such a subclass, or one of its attributes has the wrong type.
    """
    if not (isinstance(resource, type) and issubclass(resource, ExternalResource)):
        raise TypeError(f"{resource!r} is not a subclass of keepstep.ExternalResource")
    if not isinstance(getattr(resource, "module", None), str):
        raise TypeError(f"{resource.__name__}.module must be the name of a module")
    for attribute in ("classes", "silenced", "exempt_modules"):
        names = getattr(resource, attribute)
        if not isinstance(names, tuple | list) or not all(isinstance(name, str) for name in names):
            raise TypeError(f"{resource.__name__}.{attribute} must be a tuple of names, not {names!r}")
    if resource not in _registered:
        _registered.append(resource)
        for subscriber in _subscribers:
            subscriber(resource)
    return resource


def subscribe(subscriber: Callable[[type[ExternalResource]], None]) -> None:
    """Call `subscriber` with each resource that has been or will be registered."""
    _subscribers.append(subscriber)
    for resource in list(_registered):
        subscriber(resource)
