"""The `keepstep prove` command. Its exit codes are described in docs/reference/exit-codes.md."""

from __future__ import annotations

import functools
import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import click

from keepstep.cli.declaration import Argument, CommandExit, Option, command
from keepstep.cli.launch_options import ScriptCommand
from keepstep.cli.output import echo, echo_json, warn_with_details
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_IDENTICAL, EXIT_INCONCLUSIVE

if TYPE_CHECKING:
    from keepstep.tools.prove.folder import Folder

FAULTS = ("kill", "stop", "gpu-error", "nan")
STEPS_AFTER_FAULT = 10


class _Command(ScriptCommand):
    """Passes arguments after SCRIPT to the script, unless the faults are given there.

    For `prove train.py --kill rank=1,step=7`, this command's flags are accepted in any position. Unknown
    flags, and everything after `--`, still go to the script.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        rest: list[str] = super().parse_args(ctx, list(args))
        trailing = {word.partition("=")[0].removeprefix("--") for word in ctx.params["args"] or ()}
        if any(ctx.params[name.replace("-", "_")] for name in FAULTS) or trailing.isdisjoint(FAULTS):
            return rest
        ctx.params.clear()
        ctx.allow_interspersed_args = ctx.ignore_unknown_options = True
        return super().parse_args(ctx, args)


# Flags of `keepstep run` that `prove` rejects, each with its alternative.
UNSUPPORTED_FLAGS = {
    "no_python": "--no-python is not supported, because values and tensors cannot be compared: pass a Python "
    "script, or -m MODULE",
    "log_dir": "--log-dir is not supported, because prove creates several run directories: use --keep DIR",
    "nnodes": "--nnodes is not supported, because prove runs on one machine: use --ranks N",
    "max_restarts": "--max-restarts is not supported, because prove injects a fixed set of faults: use --spares N",
}


@command(cls=_Command)
def prove(
    ctx: click.Context,
    script: Annotated[str | None, Argument(metavar="SCRIPT", help="Training script.")] = None,
    args: Annotated[list[str] | None, Argument(metavar="[ARGS]...", help="Arguments for the script.")] = None,
    ranks: Annotated[int, Option("--ranks", "--nproc-per-node", "--nproc_per_node", min=1, max=4096, metavar="N", help="Number of ranks in each run.")] = 2,
    kill: Annotated[list[str] | None, Option(metavar="rank=R,step=S[,at=PLACE]", help="Send SIGKILL to rank R in step S, counted from 0; PLACE is the point within the step. Can be repeated.")] = None,
    stop: Annotated[list[str] | None, Option(metavar="rank=R,step=S[,at=PLACE]", help="Like --kill, but send SIGSTOP to simulate a hang.")] = None,
    gpu_error: Annotated[list[str] | None, Option(metavar="rank=R,step=S[,at=PLACE]", help="Like --kill, but raise a sticky CUDA error in the script, to test its exception handlers. PLACE is forward (default) or backward. Needs no GPU.")] = None,
    nan: Annotated[list[str] | None, Option(metavar="rank=R,step=S[,at=PLACE]", help="Like --kill, but turn a module's output (PLACE forward, the default) or its gradient (backward) into NaN once. All runs then use --on-nan retry.")] = None,
    compare_steps: Annotated[int | None, Option(min=0, metavar="N", help="Stop each run after N steps, if the script has more; 0 compares the whole run. [default: 10 steps after the last fault]")] = None,
    spares: Annotated[int, Option(min=0, max=4096, metavar="N", help="Number of spares in the run with faults.")] = 1,
    ignore: Annotated[list[str] | None, Option(metavar="NAME", help="Reported value to exclude from the comparison, such as throughput. Can be repeated.")] = None,
    limit: Annotated[float | None, Option(min=1.0, metavar="DURATION", help="Time limit for each run. [default: none for the baseline runs; with faults, 10 times the baseline plus 300]")] = None,
    keep: Annotated[Path | None, Option(metavar="DIR", help="Keep the run directories in this directory.")] = None,
    as_json: Annotated[bool, Option("--json", help="Print the result as JSON.")] = False,
    module: Annotated[bool, Option("-m", "--module", help="Run SCRIPT as a Python module, like python -m.")] = False,
    no_python: Annotated[bool, Option("--no-python", "--no_python", hidden=True)] = False,
    log_dir: Annotated[str | None, Option("--log-dir", "--log_dir", hidden=True)] = None,
    nnodes: Annotated[str | None, Option(hidden=True)] = None,
    max_restarts: Annotated[str | None, Option("--max-restarts", "--max_restarts", hidden=True)] = None,
) -> None:  # fmt: skip
    """Verify that a script recovers from faults bit for bit.

    Runs the script twice without faults to check that it is deterministic, and then once with faults. Every
    reported value and every tensor is compared. An unmodified script also runs under torchrun. Each run is
    stopped 10 steps after the last fault. If an unmodified script is not deterministic, each step that a recovery
    repeats is compared with its first attempt instead. With too few GPUs, the ranks and spares share them.
    """
    from keepstep.client.views.console import Console
    from keepstep.config.script_check import check_script
    from keepstep.tools.local_job import find_sharing, stoppable
    from keepstep.tools.prove.faults import read_faults
    from keepstep.tools.prove.folder import open_folder
    from keepstep.tools.prove.runs import Inconclusive, ProofRequest, describe_result, run_proof
    from keepstep.tools.prove.view import ProveView

    for name, message in UNSUPPORTED_FLAGS.items():
        if ctx.params.get(name):
            raise UsageError(message)
    if not script:
        raise UsageError("no script given: keepstep prove [OPTIONS] SCRIPT [ARGS]...")
    check_script(script, "module" if module else "script")
    read = functools.partial(
        read_faults, kill or (), stop or (), ranks, gpu_errors=gpu_error or (), nans=nan or ()
    )
    faults = read()
    last_fault = max(fault.step for fault in faults)
    if compare_steps and compare_steps <= last_fault:
        raise UsageError(
            f"--compare-steps {compare_steps} would stop before the fault in step {last_fault}: steps count from 0"
        )
    if compare_steps is None:
        compare_steps = last_fault + 1 + STEPS_AFTER_FAULT
    request = ProofRequest(
        script=script,
        module=module,
        args=tuple(args or ()),
        ranks=ranks,
        spares=spares,
        faults=faults,
        faults_after_loss=read(after_loss=True),
        max_steps=compare_steps or math.inf,
        ignored=frozenset(ignore or ()),
        limit_s=limit,
        sharing=find_sharing(ranks=ranks, spares=spares),
    )
    if request.sharing:
        echo(request.sharing.summary, err=True)
    console = Console(stderr=True)
    with stoppable(), open_folder(keep) as folder:
        try:
            with ProveView(console) as view:
                proof = run_proof(request, folder.path, view)
        except Inconclusive as error:
            folder.keep = True
            warn_with_details(f"inconclusive: {error}")
            _print_folder(folder)
            raise CommandExit(EXIT_INCONCLUSIVE) from None
        folder.keep = proof.exit_code != EXIT_IDENTICAL
        if as_json:
            echo_json(proof.as_json())
        echo(*describe_result(request, proof), err=as_json)
        _print_folder(folder)
    raise CommandExit(proof.exit_code)


def _print_folder(folder: Folder) -> None:
    if folder.keep:
        echo(f"run directories: {folder.path}", err=True)
