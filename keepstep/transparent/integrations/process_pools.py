"""Treats the packages that are derived from `multiprocessing` like it. Their classes do not inherit from its classes."""

from __future__ import annotations

import functools

from keepstep.patching.declarations import Integration
from keepstep.transparent.census.exemptions import exempt
from keepstep.transparent.snapshot import register_rule
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types
from keepstep.transparent.snapshot.type_rules.standard_rules import CHILD_PROCESS_RULE

_TYPES = {
    Treatment.PROCESS_LOCAL: "pool.Pool synchronize.Event",
    # These look like plain objects, because they hold only an address or the number of a descriptor.
    Treatment.IN_ANOTHER_PROCESS: """connection._ConnectionBase managers.BaseProxy pool.ApplyResult pool.IMapIterator
        queues shared_memory""",
}
_HANDLES = "counters and handles of this process's workers"
_PURPOSE = "A replacement keeps its own process pools. Managers, queues and pipes in variables are reported."


def _declare(package: str) -> None:
    exempt(package, _HANDLES)
    register_rule(f"{package}.process.BaseProcess", CHILD_PROCESS_RULE)
    for treatment, names in _TYPES.items():
        declare_types(treatment, *(f"{package}.{name}" for name in names.split()))


INTEGRATIONS = (
    *(
        Integration(
            name=package,
            distributions=(package,),
            tested=(release,),
            purpose=_PURPOSE,
            declare=functools.partial(_declare, package),
        )
        for package, release in (("multiprocess", "0.70"), ("billiard", "4.3"))
    ),
    Integration(
        name="joblib",
        distributions=("joblib",),
        tested=("1.6",),
        purpose="A replacement keeps its own process pool.",
        declare=functools.partial(exempt, "joblib.externals.loky", _HANDLES),
    ),
)
