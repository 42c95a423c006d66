"""Which test runs when, and where: the long ones first, and together what shares a job.

A test process (pytest-xdist's) takes one unit after the other. A unit is a class, whose tests share one job; or one
integration test; or a file of quick tests. The quick ones come last, so that no process ends long before the others.
"""

from __future__ import annotations

from typing import Any

import pytest

# What comes first has units of a minute and more. A path that stands nowhere here comes before the quick ones.
FIRST = (
    "tests/integration/recovery/test_failures.py",
    "tests/chaos",
    "tests/integration",
    "tests/sim",
    "tests/model",
)
QUICK = (
    "tests/test_architecture.py",
    "tests/integration/agent",
    "tests/integration/launch/test_run_jobs.py",
    "tests/integration/launch/test_live_job.py",
    "tests/unit",
    "tests/support",
    "tests/scenarios",
    "tests/browser",
)
EACH_ALONE = ("tests/unit/wire/test_fuzz.py",)  # quick as they stand, an hour with `make fuzz`


def by_length(items: list[pytest.Item]) -> None:
    """Sort by the expected length of the unit; tests of one file stay in their order."""
    items.sort(key=lambda item: _place(item.nodeid))


def unit(nodeid: str) -> str:
    """The unit that a test belongs to."""
    path, _, name = nodeid.partition("::")
    if "::" in name:
        return f"{path}::{name.partition('::')[0]}"
    return path if path.startswith(QUICK) and path not in EACH_ALONE else nodeid


def scheduler(config: Any, log: Any) -> Any:
    """Hands units out in the order of collection, each to whoever is free."""
    from xdist.scheduler import LoadScopeScheduling

    class Units(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return unit(nodeid)

        def remove_node(self, node: Any) -> str | None:
            """A process has ended; returns the test in which it died, if it did.

            xdist would hand out its finished units again. Whoever gets one of those waits for ever.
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
