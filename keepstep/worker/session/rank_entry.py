"""Start a script whose launcher passes the rank as an argument, which a spare learns only later.

Usage: python -m keepstep.worker.session.rank_entry [--call=MODULE:FUNCTION:VALUES] (SCRIPT | -m MODULE) ARGS...

With --call, it does what a child of `mp.spawn` does. Otherwise it fills in `${local_rank}` and runs the script.
"""

from __future__ import annotations

import argparse
import importlib.util
import math
import multiprocessing
import os
import sys
from pathlib import Path, PosixPath
from types import ModuleType, SimpleNamespace

from keepstep.worker.process import script_runner
from keepstep.worker.session import rank_environment

_CHILD_MAIN = "__mp_main__"


def _import_main(words: list[str]) -> None:
    """Execute the parent's main module under another name. Unlike runpy, keep its globals in the module."""
    if words[0] == "-m":
        spec = importlib.util.find_spec(words[1])
        assert spec is not None and spec.origin is not None
        module = importlib.util.module_from_spec(spec)
        sys.argv = [spec.origin, *words[2:]]
        if spec.name.endswith("__main__"):  # multiprocessing skips these, which often lack a guard
            return
    else:
        module = ModuleType(_CHILD_MAIN)
        sys.argv = words
    vars(module).update(__name__=_CHILD_MAIN, __file__=sys.argv[0])
    sys.modules["__main__"] = sys.modules[_CHILD_MAIN] = module
    exec(compile(Path(sys.argv[0]).read_bytes(), sys.argv[0], "exec", dont_inherit=True), vars(module))


def _call(call: str, words: list[str]) -> None:
    module, name, values = call.split(":", 2)
    sys.path[:] = os.environ["SPAWN_PARENT_PATH"].split(os.pathsep)
    multiprocessing.set_start_method("spawn", force=True)
    _import_main(words)
    function = getattr(importlib.import_module(module), name)
    import torch

    names = {
        "Namespace": argparse.Namespace,
        "namespace": SimpleNamespace,
        "PosixPath": PosixPath,
        "inf": math.inf,
        "nan": math.nan,
        "torch": torch,
        "device": torch.device,
    }
    rank_environment.await_final()
    function(int(os.environ["RANK"]), *eval(values, names))


def main() -> None:
    words = sys.argv[1:]
    if words[0].startswith("--call="):
        _call(words[0].removeprefix("--call="), words[1:])
        return
    rank_environment.await_final()
    local_rank = os.environ["LOCAL_RANK"]
    if "CROSS_RANK" in os.environ:  # DeepSpeed's names
        os.environ.update(CROSS_RANK=os.environ["GROUP_RANK"], CROSS_SIZE=os.environ["GROUP_WORLD_SIZE"])
    script_runner.run([sys.executable, "-u", *(word.replace("${local_rank}", local_rank) for word in words)])


if __name__ == "__main__":
    # Snapshots leave out Keepstep's frames, which they know by the module's name.
    __name__ = __spec__.name
    main()
