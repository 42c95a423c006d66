"""Tells the user's modules from libraries, and finds objects by name without running any of their code."""

from __future__ import annotations

import functools
import importlib
import os
import sys
import types
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeVar

from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.transparent.process import cpython
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.sandbox.inputs.locations import is_secret
from keepstep.transparent.sandbox.inputs.service import process_inputs

_T = TypeVar("_T")

# These count as libraries even if they run from a checkout. The census adopts whatever state they have.
_LIBRARIES = frozenset(
    """accelerate apex bitsandbytes datasets deepspeed diffusers flash_attn functorch huggingface_hub keepstep
    lightning lightning_fabric numpy pandas peft pytorch_lightning scipy sklearn sitecustomize tensorboard timm
    tokenizers torch torchao torchaudio torchdata torchgen torchmetrics torchvision transformer_engine
    transformers transformers_modules triton trl usercustomize wandb xformers _remote_module_non_scriptable""".split()  # noqa: SIM905
)
_IMMUTABLE_TYPE = 1 << 8  # Py_TPFLAGS_IMMUTABLETYPE
_module_name, _qualified_name = vars(type)["__module__"].__get__, vars(type)["__qualname__"].__get__
#: The type of a global that Python 3.15's `lazy import` has bound, until its first use.
LAZY_IMPORT = getattr(types, "LazyImportType", None)
#: The paths of the user's files whose globals a snapshot has held, although they are no imported modules.
loaded_files: set[str] = set()


@functools.cache
def is_user_file(path: str) -> bool:
    """Return whether `path` is a source file outside the standard library and the installed packages.

    A module under `secrets` counts as a library, so that snapshots hold only those of its globals that change.
    """
    # In this order, since resolving the path of every library's module is slow in a sandbox or on a file server.
    if origin_of(path) is not CodeOrigin.SCRIPT or not os.path.realpath(path).endswith(".py"):
        return False
    return not is_secret(os.path.abspath(path), process_inputs().known.check.directory)


def per_class(function: Callable[[Any], _T]) -> Callable[[Any], _T]:
    """Cache a function of a class. Type checkers do not take classes for hashable."""
    return functools.cache(function)


def is_user_namespace(namespace: dict[str, Any]) -> bool:
    """Return whether `namespace` holds the globals of the script or of a module that is not a library's."""
    name, path = namespace.get("__name__"), namespace.get("__file__")
    if type(name) is not str:
        return False
    if name == "__main__":
        return True
    return type(path) is str and name.partition(".")[0] not in _LIBRARIES and is_user_file(path)


def library_of(namespace: dict[str, Any]) -> str | None:
    """Return the package whose module has these globals, unless it is the user's, Python's or Keepstep."""
    name = namespace.get("__name__")
    if type(name) is not str or is_user_namespace(namespace):
        return None
    package = name.partition(".")[0]
    return None if package == "keepstep" or package in sys.stdlib_module_names else package


def is_user_module(module: object) -> bool:
    """Return whether a snapshot holds the globals of `module`."""
    return issubclass(type(module), ModuleType) and is_user_namespace(namespace_of(module))


def is_user_class(cls: type) -> bool:
    """Return whether `cls` is defined in one of the user's modules."""
    return is_user_module(sys.modules.get(class_location(cls)[0]))


def namespace_of(owner: Any) -> Any:
    """Return the attributes that a module, class or instance holds itself."""
    cls = type(owner)
    if cls is ModuleType:
        return owner.__dict__
    if issubclass(cls, type):
        return type.__dict__["__dict__"].__get__(owner)
    return cpython.instance_dict(owner) if cls.__dictoffset__ else {}


def module_of(namespace: dict[str, Any]) -> str | None:
    """Return the name of the imported module whose globals are `namespace`."""
    name = namespace.get("__name__")
    return name if type(name) is str and namespace_of(sys.modules.get(name)) is namespace else None


def type_name(cls: type) -> str:
    return ".".join(class_location(cls))


def class_location(cls: type) -> tuple[str, str]:
    """Return the module and the qualified name of a class, whatever its metaclass overrides."""
    try:
        module = _module_name(cls)
    except AttributeError:
        module = ""
    return module if type(module) is str else "", _qualified_name(cls)


def find(module: object, qualname: str) -> Any:
    """Return what an imported module has under a dotted name, or EMPTY."""
    found = sys.modules.get(module, EMPTY) if type(module) is str else EMPTY
    for name in qualname.split(".") if qualname else ():
        found = namespace_of(found).get(name, EMPTY)
        if type(found) in (staticmethod, classmethod):
            found = found.__func__
    return EMPTY if type(found) is LAZY_IMPORT else found


def load(module: str, qualname: str = "") -> Any:
    """Like `find`, but imports the module, and lets it load the name lazily."""
    found = sys.modules.get(module) or importlib.import_module(module)
    if (direct := find(module, qualname)) is not EMPTY:
        return direct
    return functools.reduce(getattr, qualname.split("."), found)


def find_class(module: str, qualname: str) -> type | None:
    """Return the class of that name. Many that are defined in C are not in their module, but are the only one."""
    found = find(module, qualname)
    if isinstance(found, type):
        return found
    matches, seen, pending = [], set(), [object]
    while pending:
        cls = pending.pop()
        if id(cls) not in seen:
            seen.add(id(cls))
            pending += type.__subclasses__(cls)
            if is_defined_in_c(cls) and class_location(cls) == (module, qualname):
                matches.append(cls)
    return matches[0] if len(matches) == 1 else None


def is_defined_in_c(cls: type) -> bool:
    return bool(cls.__flags__ & _IMMUTABLE_TYPE) or type(cls).__name__ == "pybind11_type"


class UserModules:
    """The user's modules among those that have been imported."""

    def __init__(self) -> None:
        self._version = 0
        self._verdicts: dict[int, tuple[object, bool]] = {}
        self._modules: dict[str, object] = {}

    def current(self) -> dict[str, object]:
        """Return them by name. Modules are only examined when `sys.modules` has changed."""
        if (version := cpython.dict_version(sys.modules)) != self._version:
            self._version, self._modules = version, {}
            for module in list(sys.modules.values()):
                if id(module) not in self._verdicts:
                    self._verdicts[id(module)] = module, is_user_module(module)
                if self._verdicts[id(module)][1] and (name := module_of(namespace_of(module))):
                    self._modules[name] = module
            self._modules = dict(sorted(self._modules.items()))
        return self._modules
