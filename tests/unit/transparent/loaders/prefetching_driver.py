"""Runs small scripts as a rank and as its replacements, each in a fork, with only a heap and the loaders' patches.

    python prefetching_driver.py PRELUDE CASES

CASES is JSON: the source of each script, and the steps to restore. A script calls `commit(batch)` in each step.
The reports go to `NAME-rank.json` and `NAME-STEP.json`.
"""

import json
import marshal
import os
import signal
import sys
import traceback
import types
from pathlib import Path

from keepstep.transparent import loaders
from keepstep.transparent.integrations import catalog
from keepstep.transparent.loaders.prefetching import discovery, positions
from keepstep.transparent.snapshot import Heap, decode
from tests.unit.transparent.snapshot import driver


class Process:
    def __init__(self, name, steps, target):
        self.name = name
        self.steps = steps
        self.target = target
        self.heap = Heap(driver.InlineStorages())
        self.pages = set()
        self.report = {"batches": [], "problems": [], "omissions": [], "new_bytes": [], "inexact": None}

    def commit(self, batch):
        report = self.report
        step = len(report["batches"])
        report["batches"].append(repr(batch))
        if self.target != "rank" and step:
            return
        stack = [sys._getframe(1)]
        snapshot = self.heap.capture(stack, None)
        report["problems"] += map(str, snapshot.problems)
        report["omissions"] += snapshot.omissions
        report["new_bytes"].append(sum(map(len, set(snapshot.pages) - self.pages)))
        self.pages = set(snapshot.pages)
        if self.target != "rank":
            image = decode(marshal.loads(Path(f"{self.name}-{self.target}.pages").read_bytes()))
            loaders.before_restore()
            self.heap.restore(image, stack)
            report["inexact"] = loaders.after_restore()
        elif step in self.steps:
            Path(f"{self.name}-{step}.pages").write_bytes(marshal.dumps(snapshot.pages))

    def run(self, source, namespace):
        signal.alarm(90)
        sys.modules["builtins"].commit = self.commit
        try:
            exec(compile(source, "script.py", "exec"), namespace)
        except BaseException:
            self.report["error"] = traceback.format_exc()
        Path(f"{self.name}-{self.target}.json").write_text(json.dumps(self.report))
        os._exit(0)


def main():
    for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
        del sys.modules[name]  # or they count as the user's modules
    catalog.declare()
    loaders.install()
    positions.WORK_PER_COST = 0  # so that saves do not depend on the machine's load
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    exec(sys.argv[1], vars(module))
    discovery.watch_loader_classes()
    for name, (source, steps) in json.loads(sys.argv[2]).items():
        for target in ("rank", *steps):
            if os.fork() == 0:
                Process(name, steps, target).run(source, vars(module))
            os.wait()


if __name__ == "__main__":
    __name__ = "keepstep.driver"  # so that snapshots leave it out
    main()
