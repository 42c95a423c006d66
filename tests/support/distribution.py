"""Test ordering and pytest-xdist scheduling: long tests first, and tests that share a job together.

The unit of scheduling is a class (whose tests share one job), a single integration test, or a file of quick
tests. Quick tests run last, so that all processes finish at about the same time.
"""

from __future__ import annotations

from typing import Any

import pytest

# These have units of a minute or more. Unlisted paths run after FIRST and before QUICK.
FIRST = (
    "tests/schedulers",
    "tests/suites",
    "tests/cuda/test_installed_suites.py",
    "tests/integration/recovery/test_failures.py",
    "tests/chaos",
    "tests/integration",
    "tests/sim",
    "tests/model",
)
QUICK = (
    "tests/test_architecture.py",
    "tests/integration/agent",
    "tests/integration/cluster/test_srun.py",  # its jobs' ports follow from their ids, so one cluster at a time
    "tests/integration/launch/test_run_jobs.py",
    "tests/integration/launch/test_live_job.py",
    "tests/unit",
    "tests/support",
    "tests/scenarios",
    "tests/browser",
)
# Each is one unit: Kubernetes's tests share a control plane, and Slurm's a job name, and so its shared memory.
SCHEDULERS = ("tests/schedulers/kubernetes", "tests/schedulers/slurm")
SPLIT_BY_TEST = ("tests/unit/wire/test_fuzz.py",)  # quick by default, but an hour under `make fuzz`


def sort_longest_first(items: list[pytest.Item]) -> None:
    """Sort by expected duration, keeping the order within each file."""
    items.sort(key=lambda item: _place(item.nodeid))


def unit(nodeid: str) -> str:
    """Return the scheduling unit of a test."""
    path, _, name = nodeid.partition("::")
    if path.startswith(SCHEDULERS):
        return next(filter(path.startswith, SCHEDULERS))
    if "::" in name:
        return f"{path}::{name.partition('::')[0]}"
    return path if path.startswith(QUICK) and path not in SPLIT_BY_TEST else nodeid


def scheduler(config: Any, log: Any) -> Any:
    """Return a scheduler that gives units, in collection order, to whichever process is free."""
    from xdist.scheduler import LoadScopeScheduling

    class Units(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return unit(nodeid)

        def remove_node(self, node: Any) -> str | None:
            """Handle the exit of a process, and return the test in which it crashed, if any.

            xdist would reschedule its finished units, and a process that received one would hang.
            """
            units = self.assigned_work.pop(node)
            left = [(unit, test) for unit in units.values() for test, done in unit.items() if not done]
            if not left:
                return None
            unit, died = left[0]
            unit[died] = True
            self.workqueue.update({name: unit for name, unit in units.items() if not all(unit.values())})
            for other in self.assigned_work:
                self._reschedule(other)
            return died

    config.option.loadscopereorder = False  # it would put the units with the most tests first
    return Units(config, log)


def _place(nodeid: str) -> int:
    for number, path in enumerate(QUICK):
        if nodeid.startswith(path):
            return len(FIRST) + 1 + number
    return next((number for number, path in enumerate(FIRST) if nodeid.startswith(path)), len(FIRST))
