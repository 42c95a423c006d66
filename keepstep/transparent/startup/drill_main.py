"""The drill process, with the arguments `DESCRIPTOR RANK ADDRESS PURPOSE GPU COMMAND...`.

`PURPOSE` is "check", "caches", or the kind of long step segment to repeat. `GPU` is a `GpuTarget` or null, as JSON.
It runs the script as a spare with that rank would, and never leaves the sandbox. This module must not import torch.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
import threading
import traceback
from pathlib import Path

from keepstep.transparent import sandbox
from keepstep.transparent.drill.outcome import DrillReport, Reporter, log, of_error
from keepstep.transparent.integrations import catalog
from keepstep.transparent.process import launch
from keepstep.transparent.sandbox.network import guard
from keepstep.transparent.sandbox.network.ports import PrivatePorts
from keepstep.transparent.startup import bootstrap
from keepstep.worker.process import local_rank, output, script_runner
from keepstep.worker.process.timers.table import script_timers
from keepstep.worker.session import rank_environment


def _install_hooks(rank: int, address: str, reporter: Reporter, purpose: str) -> None:
    from keepstep.transparent import hooks

    def start(backend: str | None) -> hooks.ScriptObserver:
        from keepstep.transparent.drill.runner import DrillRunner

        return DrillRunner(backend, rank, address, reporter, purpose)

    hooks.install(start)


def _on_script_end(reporter: Reporter, succeeded: bool) -> None:
    if (hooks := sys.modules.get("keepstep.transparent.hooks")) is not None:
        hooks.script_ended(succeeded)
    # The script has not called init_process_group().
    if not succeeded:
        reporter.finish(of_error(sys.exception(), "during the warm-up"))
    reporter.finish(DrillReport("unrestorable", "the script ended before it called init_process_group()"))


def _accept_device(reporter: Reporter, rank: int, slot: int, wanted: int) -> bool:
    if wanted < len(local_rank.cuda_devices()):
        reporter.finish(DrillReport("skipped", f"LOCAL_RANK={wanted} would select the GPU of a running rank"))
    return True


def _stop_before_contact(reporter: Reporter, contact: guard.ServiceContact) -> None:
    log(f"stopped before contacting {contact.peer}:\n{''.join(traceback.format_stack())}")
    detail = f"it uses the service at {contact.peer}"
    if contact.request:
        detail += f", and a drill has no recorded answer to {contact.request}"
    reporter.finish(DrillReport("uses_service", detail))


def main() -> None:
    """Run the drill that `sys.argv` describes."""
    descriptor, rank = map(int, sys.argv[1:3])
    address, purpose, gpu, *command = sys.argv[3:]
    target = local_rank.GpuTarget(*fields) if (fields := json.loads(gpu)) else None
    os.set_inheritable(descriptor, False)
    reporter = Reporter(descriptor)
    with contextlib.suppress(OSError):  # if memory runs out, the kernel must choose the drill
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
    output.tolerate_full_disk()
    launch.begin(command)
    script_timers.hold_for_good()  # it runs at the lowest priority, and long after the rank
    catalog.declare()
    sandbox.enter()
    sandbox.fetch_history(rank)
    sandbox.replay_answers(rank)
    guard.install(
        functools.partial(_stop_before_contact, reporter), sandbox.scratch_directory(), is_drill=True
    )
    PrivatePorts(only_if_taken=False)
    catalog.watch()
    threading.Thread(target=reporter.exit_with_spare, name="keepstep-drill", daemon=True).start()
    rank_environment.guard_rank_variables(
        lambda: rank,
        on_other_device=functools.partial(_accept_device, reporter),
        gpu_target=lambda _: target,
        on_missing_gpu=lambda _, reason: reporter.finish(DrillReport("skipped", reason)),
    )
    rank_environment.await_final()
    sandbox.wake(rank)
    bootstrap.after_torch_import(functools.partial(_install_hooks, rank, address, reporter, purpose))
    script_runner.run(command, on_end=functools.partial(_on_script_end, reporter))


if __name__ == "__main__":
    main()
