"""A script behaves under the bootstrap as it does under a new interpreter."""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.agent.workers.environment import WorkerPlacement, command_line, starter_command_line
from keepstep.core.launch import BOOTSTRAP_VARIABLE
from keepstep.patching.imports import when_imported
from keepstep.wire.messages import JobSpec

SCRIPT = """\
#!{python}
import multiprocessing, os, sys

def annotated(x: int): ...

def child():
    print("child", __name__, sys.argv, "keepstep" in sys.modules)

if __name__ == "__main__":
    print(sys.argv, sys.path, "torch" in sys.modules, annotated.__annotations__)
    print(sorted(globals()), __file__, __package__, type(__loader__), __spec__ and __spec__.name)
    print(sys.modules["__main__"].__dict__ is globals(), type(__builtins__), type(os.environ))
    print([name for name in os.environ if name.startswith("KEEPSTEP_BOOT")])
    print(open("/proc/self/cmdline").read().split("\\0")[-2:])
    if sys.argv[1] == "spawn":
        process = multiprocessing.get_context("spawn").Process(target=child)
        process.start()
        process.join()
    else:
        exec(sys.argv[1])
"""
CASES = [
    ("script", "./train.py", "spawn"),
    ("script", "train.py", "sys.exit(7)"),
    ("script", "train.py", "sys.exit('a message')"),
    ("script", "train.py", "raise KeyboardInterrupt"),
    ("script", "train.py", "1 / 0"),
    ("module", "train", "spawn"),
    ("module", "train", "1 / 0"),
    ("program", "./train.py", "1 / 0"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("launch", "script", "ending"), CASES)
def test_script_cannot_tell_the_bootstrap_from_python(
    tmp_path: Path, launch, script: str, ending: str
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT.format(python=sys.executable))
    (tmp_path / "train.py").chmod(0o755)
    spec = JobSpec(job="job", script=script, args=(ending,), world_size=1, launch=launch)
    paths = dict.fromkeys(("socket", "segment", "stacks", "run_dir"), tmp_path)
    placement = WorkerPlacement(worker=0, node="here", slot=0, rank=0, bootstrap="rank", **paths)

    def run(command: list[str] | None, **variables: str) -> tuple[int, str, str]:
        assert command is not None
        environment = {**os.environ, "RANK": "0", **variables}
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60
        )
        return done.returncode, done.stdout, done.stderr

    assert run(starter_command_line(spec, placement), **{BOOTSTRAP_VARIABLE: "rank"}) == run(
        command_line(spec)
    )


def test_hooks_are_installed_when_the_import_has_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "slow_library.py").write_text("finished = True\n")
    monkeypatch.syspath_prepend(tmp_path)
    seen = []
    when_imported("slow_library", lambda module: seen.append(module.finished))
    assert importlib.util.find_spec("slow_library") is not None and not seen
    importlib.import_module("slow_library")
    assert seen == [True]
    assert type(sys.modules.pop("slow_library").__loader__) is importlib.machinery.SourceFileLoader
