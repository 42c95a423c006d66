"""The declaration of an integration: which library it serves, what it patches, and what is lost without it."""

from __future__ import annotations

import functools
import importlib.metadata
import inspect
import os
import pkgutil
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from keepstep.patching.patches import Patches


@dataclass(frozen=True, slots=True, kw_only=True)
class Adapter:
    """The patches for one feature of a library. They are installed together or not at all.

    Attributes:
        module: The module whose import installs the adapter.
        targets: All that `install` patches or needs, as `Class.method` in `module`, or as `other.module:name` in a
            module that is imported by then. They also tell the library from a project's own module of that name.
        install: Gets the module, and makes every change through the given patches. It may raise.
        consequence: What the user loses without the adapter, as a clause for the status.
        before_torch: Whether to install it even before the script has imported torch. It must not import torch then.
    """

    module: str
    targets: tuple[str, ...]
    install: Callable[[ModuleType, Patches], object]
    consequence: str
    before_torch: bool = False

    def qualified_targets(self) -> list[str]:
        """Return the targets in the form `module:name`."""
        return [target if ":" in target else f"{self.module}:{target}" for target in self.targets]


@dataclass(frozen=True, slots=True, kw_only=True)
class Integration:
    """Keepstep's support for one library.

    Attributes:
        name: The library's name for users.
        distributions: The names under which pip installs it. Empty if no version matters, as for the standard library.
        tested: The releases that the tests run, such as "0.32". Others keep each adapter whose targets they have.
        purpose: One sentence for the manual.
        declare: Registers what goes by name alone, such as snapshot rules and exemptions. It runs before the script,
            and imports neither the library nor torch.
    """

    name: str
    distributions: tuple[str, ...]
    tested: tuple[str, ...]
    purpose: str
    adapters: tuple[Adapter, ...] = ()
    declare: Callable[[], object] | None = None

    def installed_version(self) -> str | None:
        """Return the version that pip has installed, without importing the library."""
        distribution = self._distribution()
        return None if distribution is None else distribution.version

    def is_tested(self, version: str) -> bool:
        """Return whether `version` belongs to a tested release."""
        return any(f"{version.partition('+')[0]}.".startswith(f"{release}.") for release in self.tested)

    def version_providing(self, module: str) -> str | None:
        """Return the version of the library that an imported module belongs to, or None if it only has the same name."""
        name = module.partition(".")[0]
        if name in sys.stdlib_module_names:
            return sys.version.split()[0]
        package = sys.modules[name]
        if (distribution := self._distribution()) is not None:
            installed = os.path.realpath(str(distribution.locate_file(name)))
            path = os.path.realpath(getattr(sys.modules[module], "__file__", None) or os.devnull)
            if path.startswith((f"{installed}/", f"{installed}.")):
                return distribution.version
        # A checkout of a library states its version, which a project's own folder of that name hardly does.
        version = getattr(package, "__version__", None)
        return None if version is None else str(version)

    def _distribution(self) -> importlib.metadata.Distribution | None:
        for name in self.distributions:
            try:
                return importlib.metadata.distribution(name)
            except importlib.metadata.PackageNotFoundError:
                continue
        return None


def locate(target: str) -> tuple[Any, str]:
    """Return the owner and the attribute that `module:Class.name` stands for, without importing the module.

    Raises:
        LookupError: If there is no such attribute.
    """
    module, _, path = target.partition(":")
    *parents, name = path.split(".")
    try:
        owner = functools.reduce(getattr, parents, sys.modules[module])
        getattr(owner, name)
    except (KeyError, AttributeError):
        raise LookupError(f"it has no {module}.{path}") from None
    return owner, name


def lazy_installer(name: str) -> Callable[[ModuleType, Patches], object]:
    """Return an `Adapter.install` that imports `module:function` only when it runs, so that this may import torch."""
    return lambda module, patches: pkgutil.resolve_name(name)(module, patches)


def require_attributes(cls: Any, *names: str) -> None:
    """Raise LookupError unless the constructor of `cls` mentions these attributes, which only instances have."""
    mentioned = inspect.unwrap(cls.__init__).__code__.co_names
    for name in names:
        if name not in mentioned:
            raise LookupError(f"its {cls.__name__} has no attribute {name}")
