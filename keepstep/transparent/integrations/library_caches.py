"""Libraries whose caches, consoles or connections change during training without affecting it."""

from __future__ import annotations

from keepstep.patching.declarations import Integration
from keepstep.transparent.census.exemptions import exempt, exempt_first_use, exempt_instances
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types

_CONSOLE = "console output"
_CONNECTIONS = "connection pools and caches of file listings"
_SYMBOLIC = "caches of the expressions that the compiler builds"


def _exempting(name: str, distribution: str, target: str, reason: str) -> Integration:
    """Return an integration that only exempts the package or variable `target` from the census."""
    return Integration(
        name=name,
        distributions=(distribution,),
        tested=(),
        purpose=f"The census ignores {reason}.",
        declare=lambda: exempt(target, reason),
    )


def _declare_tqdm() -> None:
    exempt("tqdm", _CONSOLE)
    exempt_first_use("tqdm.std.TqdmDefaultWriteLock")


def _declare_fsspec() -> None:
    exempt("fsspec", _CONNECTIONS)
    declare_types(Treatment.PROCESS_LOCAL, "fsspec.spec.AbstractFileSystem")


def _declare_lightning() -> None:
    exempt_instances("lightning_utilities.core.rank_zero.WarningCache", "the warnings that were shown")


INTEGRATIONS = (
    Integration(
        name="tqdm",
        distributions=("tqdm",),
        tested=("4.70",),
        purpose="The census ignores console output.",
        declare=_declare_tqdm,
    ),
    Integration(
        name="fsspec",
        distributions=("fsspec",),
        tested=(),
        purpose="Lets a replacement keep its own file systems and their connections.",
        declare=_declare_fsspec,
    ),
    Integration(
        name="Lightning",
        distributions=("lightning", "pytorch-lightning"),
        tested=("2.6",),
        purpose="The census ignores which warnings were shown.",
        declare=_declare_lightning,
    ),
    _exempting(
        "Transformers",
        "transformers",
        "transformers.conversion_mapping._checkpoint_conversion_mapping_cache",
        "a table that the first save builds",
    ),
    _exempting("Rich", "rich", "rich", _CONSOLE),
    _exempting("Colorama", "colorama", "colorama", _CONSOLE),
    _exempting("SymPy", "sympy", "sympy", _SYMBOLIC),
    _exempting("mpmath", "mpmath", "mpmath", _SYMBOLIC),
    _exempting("Protobuf", "protobuf", "google.protobuf", "message classes that are built on first use"),
    _exempting("HTTPX", "httpx", "httpx", "connection pools"),
    _exempting("filelock", "filelock", "filelock", "the locks that a process holds"),
    _exempting("psutil", "psutil", "psutil", "measurements of the process"),
    _exempting("typing_extensions", "typing_extensions", "typing_extensions", "caches of type expressions"),
)
