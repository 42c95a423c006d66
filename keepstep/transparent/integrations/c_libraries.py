"""Tells the drills which steps call a C library that the script has loaded with ctypes."""

from __future__ import annotations

from types import ModuleType

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent.process.foreign_calls import load_library


def _install(module: ModuleType, patches: Patches) -> None:
    patches.method(module.CDLL, "__init__", load_library)


INTEGRATIONS = (
    Integration(
        name="ctypes",
        distributions=(),
        tested=(),
        purpose="Has a drill repeat one of the steps in which the script calls a C library.",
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
