"""The `keepstep` command without one of its agent's optimizations: `python -m benchmarks.support.without NAME run ...`."""

from __future__ import annotations

import sys
from unittest import mock

from keepstep.__main__ import main

METHODS = {
    "prestart": "keepstep.agent.workers.pool.NodeWorkers.prestart_successor",
    "priorities": "keepstep.agent.workers.priorities.BackgroundPriorities.update",
}

if __name__ == "__main__":
    # `keepstep run` has its agent in this process.
    with mock.patch(METHODS[sys.argv.pop(1)], return_value=None):
        main()
