"""Tells the drills which steps call a C library that the script has loaded with ctypes."""

from __future__ import annotations

from types import ModuleType

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent.census.exemptions import exempt_instances
from keepstep.transparent.process.foreign_calls import load_library


def _declare() -> None:
    exempt_instances("ctypes.CDLL", "C functions, looked up on first use")
    exempt_instances("ctypes.LibraryLoader", "C libraries, loaded on first use")


def _install(module: ModuleType, patches: Patches) -> None:
    patches.method(module.CDLL, "__init__", load_library)


INTEGRATIONS = (
    Integration(
        name="ctypes",
        distributions=(),
        tested=(),
        purpose="Has a drill repeat one of the steps in which the script calls a C library.",
        declare=_declare,
        adapters=(
            Adapter(
                module="ctypes",
                targets=("CDLL.__init__",),
                install=_install,
                consequence="drills may miss the state of a C library that only a few short steps use",
                before_torch=True,
            ),
        ),
    ),
)
