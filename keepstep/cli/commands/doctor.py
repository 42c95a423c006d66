"""The `keepstep doctor` command."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from keepstep.cli.declaration import CommandExit, Option, command
from keepstep.cli.output import echo, echo_json
from keepstep.escaping import for_log

if TYPE_CHECKING:
    from keepstep.tools.doctor.host import Check

GPU_TIME_LIMIT = "20min"
MIN_TIME_LIMIT_S = 60
_STYLES = {"ok": "green", "warning": "yellow", "failed": "bold red"}

_Text = str | None


@command()
def doctor(
    join: Annotated[_Text, Option("--join", metavar="URL", help="Also check the clocks and network of this controller's nodes.")] = None,
    run: Annotated[_Text, Option("--run", metavar="DIR", help="Like --join, for the job in this run directory.")] = None,
    token_file: Annotated[_Text, Option("--token-file", metavar="FILE", help="File with the job token, for --join.")] = None,
    tls_cert: Annotated[_Text, Option("--tls-cert", metavar="FILE", help="This machine's certificate (PEM), for --join.")] = None,
    tls_key: Annotated[_Text, Option("--tls-key", metavar="FILE", help="Private key (PEM) for --tls-cert.")] = None,
    tls_ca: Annotated[_Text, Option("--tls-ca", metavar="FILE", help="Certificate (PEM) of the authority that signed the certificates of all nodes.")] = None,
    slots: Annotated[int, Option("--slots", min=1, metavar="N", help="Number of workers planned for this machine.")] = 8,
    ranks: Annotated[int | None, Option("--ranks", min=1, metavar="N", help="Number of ranks in the whole job. [default: --slots]")] = None,
    port: Annotated[list[int] | None, Option("--port", min=1, max=65_535, metavar="PORT", help="Port that must be free. Can be repeated. [default: 29400, which only warns]")] = None,
    log_dir: Annotated[Path, Option("--log-dir", metavar="DIR", help="Directory that will hold the run directories.")] = Path("keepstep-runs"),
    as_json: Annotated[bool, Option("--json", help="Print JSON.")] = False,
    gpu: Annotated[bool, Option("--gpu", help="Instead of the usual checks, test recoveries of DDP, FSDP2, HSDP and CUDA graphs on all visible GPUs, and write an archive for a report. One GPU is enough.")] = False,
    state_mb: Annotated[int | None, Option("--state-mb", min=1, max=100_000, metavar="MB", help="Model and optimizer state before sharding, for --gpu. [default: 1000, or 50 on one GPU]")] = None,
    time_limit: Annotated[_Text, Option("--time-limit", metavar="DURATION", help=f"Longest time that --gpu may take. [default: {GPU_TIME_LIMIT}]")] = None,
    kill: Annotated[_Text, Option("--kill", metavar="wait=no", help="With --gpu, kill ranks during NVLink transfers, which can fault all GPUs of the node. [default: wait=yes]")] = None,
) -> None:  # fmt: skip
    """Check that this machine is ready to run a job.

    With --join or --run, also checks the network between the nodes. Each problem is printed with a
    suggested fix. Exits with code 1 if a check fails; warnings do not affect the exit code.

    \b
    To test GPUs across nodes:
      keepstep submit slurm --nodes 2 --gpus-per-node 8 keepstep doctor --gpu
    """
    from keepstep.errors import UsageError
    from keepstep.tools.doctor.checks import find_controller, run_checks

    if gpu:
        if join or run or ranks or port:
            raise UsageError(
                "--gpu tests this machine's visible GPUs: omit --join, --run, --ranks and --port"
            )
        raise CommandExit(
            _test_gpus(
                log_dir,
                state_mb,
                time_limit or GPU_TIME_LIMIT,
                "wait=yes" if kill is None else kill,
                as_json,
            )
        )
    if state_mb is not None:
        raise UsageError("--state-mb requires --gpu")
    if time_limit is not None:
        raise UsageError("--time-limit requires --gpu")
    if kill is not None:
        raise UsageError("--kill requires --gpu")
    controller = find_controller(
        {"join": join, "token_file": token_file, "tls_cert": tls_cert, "tls_key": tls_key, "tls_ca": tls_ca},
        run,
    )
    checks = run_checks(controller, slots=slots, ranks=ranks or slots, ports=port, log_dir=log_dir)
    with closing(checks):
        raise CommandExit(_report(checks, as_json))


def _test_gpus(log_dir: Path, state_mb: int | None, time_limit: str, kill: str, as_json: bool) -> int:
    from keepstep.config.parsers import positive_duration
    from keepstep.errors import UsageError
    from keepstep.tools.doctor.checks import json_report
    from keepstep.tools.doctor.gpu.command import run_gpu_test

    try:
        limit_s = positive_duration(time_limit)
    except ValueError as error:
        raise UsageError(f"--time-limit {error}") from None
    if limit_s < MIN_TIME_LIMIT_S:
        raise UsageError(f"--time-limit is {limit_s:g} s: give at least {MIN_TIME_LIMIT_S} s, such as 30min")
    if kill not in ("wait=yes", "wait=no"):
        raise UsageError(
            f"--kill must be wait=yes or wait=no, not {kill!r}: the test chooses the ranks and steps"
        )
    outcome = run_gpu_test(
        log_dir,
        state_mb=state_mb,
        kills_wait=kill == "wait=yes",
        limit_s=limit_s,
        show=(lambda check: None) if as_json else _show,
        progress=lambda text: echo(f"{'...':<8}{text}", err=True),
    )
    if outcome is None:
        return 0
    report = json_report(outcome.checks)
    if as_json:
        echo_json({**report, "archive": outcome.archive and str(outcome.archive)})
    elif outcome.archive:
        echo(f"Please attach this archive to a GPU report in Keepstep's issues: {outcome.archive}")
    return 128 + outcome.signal if outcome.signal else int(not report["ok"])


def _report(checks: Iterable[Check], as_json: bool) -> int:
    """Print the checks and return the exit code."""
    from keepstep.tools.doctor.checks import json_report

    found = []
    for check in checks:
        found.append(check)
        if not as_json:
            _show(check)
    if as_json:
        echo_json(json_report(found))
    return int(any(check.outcome == "failed" for check in found))


def _show(check: Check) -> None:
    from keepstep.client.views.console import Console, Text

    console = Console(soft_wrap=True)
    first, *details = for_log(f"{check.name}: {check.found}")
    console.print(Text.assemble((f"{check.outcome:<8}", _STYLES[check.outcome]), first))
    for line in details:
        console.print(f"{'':8}{line}")
    if check.outcome != "ok" and check.fix:
        console.print(Text(f"{'':8}-> {check.fix}", style="dim"))
