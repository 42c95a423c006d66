"""Libraries whose caches, consoles or connections change during training without affecting it."""

from __future__ import annotations

from keepstep.patching.declarations import Integration
from keepstep.transparent.census.exemptions import exempt, exempt_first_use
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types

_CONSOLE = "console output"
_SYMBOLIC = "caches of the expressions that the compiler builds"
# Exempting a whole package holds for any of its versions.
_EXEMPT_PACKAGES = {
    "colorama": _CONSOLE,
    "filelock": "locks that this process holds",
    "fsspec": "connection pools and caches of file listings",
    "google.protobuf": "message classes, built on first use",
    "httpx": "connection pools",
    "mpmath": _SYMBOLIC,
    "psutil": "measurements of this process",
    "rich": _CONSOLE,
    "sympy": _SYMBOLIC,
    "tqdm": _CONSOLE,
    "typing_extensions": "caches of type expressions",
}


def _declare_utilities() -> None:
    for package, reason in _EXEMPT_PACKAGES.items():
        exempt(package, reason)
    exempt_first_use("tqdm.std.TqdmDefaultWriteLock")
    declare_types(Treatment.PROCESS_LOCAL, "fsspec.spec.AbstractFileSystem")


def _declare_transformers() -> None:
    exempt(
        "transformers.conversion_mapping._checkpoint_conversion_mapping_cache",
        "a table, built at the first save",
    )


INTEGRATIONS = (
    Integration(
        name="Utility libraries",
        distributions=(),
        tested=(),
        purpose=f"The census ignores the caches and consoles of {', '.join(_EXEMPT_PACKAGES)}.",
        declare=_declare_utilities,
    ),
    Integration(
        name="Transformers",
        distributions=("transformers",),
        tested=("5.27",),
        purpose="The census ignores a table that the first save builds.",
        declare=_declare_transformers,
    ),
)
