"""Runs a script whose commit points are calls of `commit()`, with a heap and nothing else of Keepstep.

    python driver.py record SCRIPT FOLDER      run it, and save a snapshot at each commit point
    python driver.py restore SCRIPT FOLDER     for each snapshot: restore it at the first commit point, and run on

The script passes its outcome to `report()`. Both commands print one line of JSON for each run.
"""

import builtins
import ctypes
import json
import marshal
import os
import sys
import traceback
import types
from pathlib import Path

from keepstep.transparent.integrations import catalog
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot import Heap, decode
from keepstep.transparent.snapshot.storages import StorageStore


class InlineStorages(StorageStore):
    """A `StorageStore` whose descriptions are the bytes themselves."""

    def named(self):
        return {}

    def owns_gradient(self, tensor):
        return False

    def describe(self, storage, tensor, *aliases):
        return ctypes.string_at(storage.data_ptr(), storage.nbytes()) if storage.nbytes() else b""

    def assumed_arrays(self):
        return ()

    def is_assumed_constant(self, description):
        return False

    def materialize(self, description, existing):
        if existing is None or existing.nbytes() != len(description):
            existing = sys.modules["torch"].UntypedStorage(len(description))
        ctypes.memmove(existing.data_ptr(), description, len(description))
        return existing


class Driver:
    def __init__(self, mode, folder):
        self.mode, self.folder = mode, Path(folder)
        self.heap = Heap(InlineStorages())
        self.count, self.problems, self.restored = 0, [], None

    def commit(self, value=None):
        stack, frame = [], sys._getframe(1)
        while frame.f_globals is not globals() or frame.f_code.co_name != "main":
            stack.insert(0, frame)
            frame = frame.f_back
        snapshot = self.heap.capture(stack, value)
        self.problems += [*map(str, snapshot.problems), *snapshot.omissions]
        if self.mode == "record":
            (self.folder / f"{self.count:04}.pages").write_bytes(marshal.dumps(snapshot.pages))
        elif self.restored is None:
            value = self.restore_in_children(stack)
        self.count += 1
        return value

    def restore_in_children(self, stack):
        """Return in one process for each snapshot: in a child for all but the last."""
        paths = sorted(self.folder.glob("*.pages"))
        for path in paths:
            image = decode(marshal.loads(path.read_bytes()))
            if path != paths[-1] and (child := os.fork()):
                assert os.waitpid(child, 0)[1] == 0, f"the restore of {path.name} has crashed"
                continue
            self.restored = int(path.stem)
            if obstacles := self.heap.obstacles(image):
                self.report(None, obstacles=obstacles)
            return self.heap.restore(image, stack)

    def report(self, outcome, **more):
        line = {"outcome": repr(outcome), "problems": self.problems, "restored": self.restored, **more}
        os.write(1, f"\nREPORT {json.dumps(line)}\n".encode())
        os._exit(0)


def main():
    assert cpython.why_frames_cannot_be_copied() is None
    catalog.declare()
    mode, script, folder = sys.argv[1:]
    driver = Driver(mode, folder)
    builtins.commit, builtins.report, builtins.heap = driver.commit, driver.report, driver.heap
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    module.__file__, sys.path[0] = script, os.path.dirname(script)
    try:
        exec(compile(Path(script).read_text(), script, "exec"), vars(module))
    except BaseException:
        driver.report(None, error=traceback.format_exc())


if __name__ == "__main__":
    __name__ = Driver.__module__ = "keepstep.driver"  # so that snapshots leave it out
    main()
