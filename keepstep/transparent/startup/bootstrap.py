"""Run a script that may not use Keepstep's API, with the hooks of transparent mode. Must not import torch.

The script must not notice. It imports torch itself, when it chooses to, because it may set variables first that
torch reads on import. The hooks are installed as soon as that import has finished.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from keepstep.core.launch import BOOTSTRAP_VARIABLE
from keepstep.exit_codes import EXIT_WARMUP_FAILED
from keepstep.patching.imports import when_imported
from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.checkpointing import start as checkpoint_start
from keepstep.transparent.integrations import catalog
from keepstep.transparent.process import launch
from keepstep.transparent.process.collector import collector_paused
from keepstep.transparent.restarting.service import restart_evidence
from keepstep.transparent.startup import contained, spare
from keepstep.worker.process import script_runner
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.output import print_own
from keepstep.worker.session import rank_environment
from keepstep.worker.session.startup import spare_start

_MAX_SHEBANG_BYTES = 256

_script_ended: Callable[[bool], None] | None = None


def install() -> None:
    """Install the hooks once the script has imported torch, or now if it is already imported."""
    catalog.watch()
    after_torch_import(_install_hooks)


def after_torch_import(then: Callable[[], None]) -> None:
    """Call `then` once the script has imported torch, or now if it is already imported."""
    when_imported("torch", lambda torch: then(), context=_one_collection)


@contextlib.contextmanager
def _one_collection() -> Iterator[None]:
    """Replace the hundreds of garbage collections during an import by one. Imports create little garbage."""
    collects = gc.isenabled()
    with collector_paused():
        yield
        if collects:
            gc.collect()


def _install_hooks() -> None:
    global _script_ended
    if not launch.applies():
        return
    try:
        from keepstep.transparent import hooks

        hooks.install()
        if launch.is_spare():
            spare.wait_before_cuda_init()
    except Exception as error:  # protection may fail; training must not
        _run_unprotected(str(error) or type(error).__name__)
    else:
        _script_ended = hooks.script_ended
    restart_evidence.after_torch_import()


def _run_unprotected(why: str) -> None:
    """Report `why` if the script turns out to need transparent mode. A spare is of no use then, and exits."""
    checkpoint_start.abandon(f"transparent mode is unavailable: {why}")
    if launch.is_spare():
        print_own(f"keepstep: transparent mode is unavailable: {why}")
        os._exit(EXIT_WARMUP_FAILED)
    dist: Any = sys.modules.get("torch.distributed")
    original = getattr(dist, "init_process_group", None)
    if original is None:
        return

    @functools.wraps(original)
    def init_process_group(*args: Any, **kwargs: Any) -> Any:
        if launch.applies():
            launch.report_unavailable(why)
            sandbox.stop_recording()
            input_recorder.stop()
            restart_evidence.watch_updates()
        return original(*args, **kwargs)

    Patches().assign_everywhere(original, init_process_group)


def _on_script_end(succeeded: bool) -> None:
    if checkpoint_start.own_check is not None and launch.applies():
        checkpoint_start.own_check.script_ended(None if succeeded else sys.exception())
    spare_start.report_storage_failure(succeeded)
    if succeeded and launch.applies():
        restart_evidence.script_succeeded()
    if succeeded:
        checkpoint_start.abandon("the script has ended without initializing a process group")
    if _script_ended is not None and launch.applies():
        _script_ended(succeeded)


def run(command: Sequence[str]) -> None:
    """Run `[python, -u, ...]` in this process, in the role that the agent has given it."""
    role = os.environ.pop(BOOTSTRAP_VARIABLE)
    if role == "contained":
        contained.run(command)
        return
    restart_evidence.take_request()
    launch.begin(command, spare=role == "spare")
    catalog.declare()
    if role == "spare":
        spare.start()
    elif role == "restart":
        spare.await_restart()
    elif "RANK" not in os.environ:
        rank_environment.guard_rank_variables(spare_start.wait_for_rank)
    if role != "spare":  # a replacement finds the inputs in its rank's record
        sandbox.record_inputs()
        input_recorder.begin(command)
    if not sandbox.active():
        restart_evidence.before_script()
    install()
    script_runner.run(command, on_end=_on_script_end)


def _python_arguments(command: list[str]) -> list[str] | None:
    """Like `spare_start.python_arguments`, also for a script whose first line names this interpreter."""
    if (arguments := spare_start.python_arguments(command)) is not None:
        return arguments
    program = shutil.which(command[0]) or command[0]
    try:
        with open(program, "rb") as file:
            line = file.readline(_MAX_SHEBANG_BYTES)
    except OSError:
        return None
    words = os.fsdecode(line[2:]).split() if line.startswith(b"#!") else []
    if words and os.path.basename(words[0]) == "env":
        del words[0]
    return spare_start.python_arguments([*words, program, *command[1:]]) if words else None


def main() -> None:
    """Run the command in `sys.argv[1:]`."""
    command = sys.argv[1:]
    if (arguments := _python_arguments(command)) is not None:
        with contextlib.suppress(OSError):  # only affects what `ps` shows
            script_runner.set_proc_cmdline(command, os.environ)
        run([sys.executable, "-u", *arguments])
        return
    if (role := os.environ.pop(BOOTSTRAP_VARIABLE)) == "contained":
        spare_start.execute(command)
    why = f"{command[0]} is not run by {sys.executable} without interpreter options"
    print_own(f"keepstep: transparent mode is unavailable: {why}")
    if role == "spare":  # the other nodes must differ from this one
        os._exit(EXIT_WARMUP_FAILED)
    spare_start.execute(command)
