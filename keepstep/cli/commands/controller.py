"""`keepstep controller`: one job's controller and its ledger, with no worker of its own."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any

import typer

from keepstep.cli.commands.run import _flag, _option

COMMAND: dict[str, Any] = {
    # Everything behind the script is the script's own, flags included.
    "context_settings": {"allow_interspersed_args": False},
    "options_metavar": "[OPTIONS]",
}

_Text = str | None


def controller(
    ctx: typer.Context,
    script: Annotated[str | None, typer.Argument(metavar="SCRIPT", help="The training script, as the agents find it.")] = None,
    args: Annotated[list[str] | None, typer.Argument(metavar="[ARGS]...", help="Its arguments.")] = None,
    bind: Annotated[_Text, _option("--bind", help="Where to listen [127.0.0.1, any free port].", metavar="HOST:PORT")] = None,
    log_dir: Annotated[_Text, _option("--run", "--log-dir", help="The run directory [keepstep-runs/JOB].", metavar="DIR")] = None,
    nnodes: Annotated[_Text, _option("--nnodes", help="Nodes that play ranks [1].", metavar="N")] = None,
    nproc_per_node: Annotated[_Text, _option("--nproc-per-node", help="Ranks on each of them [1].", metavar="N")] = None,
    spares: Annotated[_Text, _option("--spares", help="Workers kept ready to take over a rank [0].", metavar="N")] = None,
    replace_unit: Annotated[_Text, _option("--replace-unit", help="What is replaced after a failure: rank or node [rank].", metavar="UNIT")] = None,
    mode: Annotated[_Text, _option("--mode", help="run, or observe: only say what would be done [run].", metavar="MODE")] = None,
    job: Annotated[_Text, _option("--job", help="The job's name [made from the script's and the time].", metavar="NAME")] = None,
    takeover_timeout: Annotated[_Text, _option("--takeover-timeout", help="How long the controller may be away before another node takes its place; 0: none does [15].", metavar="SECONDS")] = None,
    token_file: Annotated[_Text, _option("--token-file", help="File with the job's token.", metavar="FILE")] = None,
    tls_cert: Annotated[_Text, _option("--tls-cert", help="The controller's certificate (PEM): connections use TLS.", metavar="FILE")] = None,
    tls_key: Annotated[_Text, _option("--tls-key", help="Its key.", metavar="FILE")] = None,
    tls_ca: Annotated[_Text, _option("--tls-ca", help="The authority that signed every node's certificate.", metavar="FILE")] = None,
    spare_timeout: Annotated[_Text, _option("--spare-timeout", help="How long a rank may wait for a worker [600].", metavar="SECONDS")] = None,
    spare_check: Annotated[_Text, _option("--spare-check", help="How often a parked spare proves itself, 0: only at its start [3600].", metavar="SECONDS")] = None,
    spare_memory: Annotated[_Text, _option("--spare-memory", help="What a hot spare may hold; above it spares stay warm [no limit].", metavar="SIZE")] = None,
    fill_grace: Annotated[_Text, _option("--fill-grace", help="Between SIGTERM and SIGKILL of a fill job whose slot is needed [5].", metavar="SECONDS")] = None,
    slurm_borrow: Annotated[_Text, _option("--slurm-borrow", help="Slurm partition whose jobs are sent back when a rank has nowhere to go [none].", metavar="NAME")] = None,
    slurm_partition: Annotated[_Text, _option("--slurm-partition", help="Slurm partition for agents on such machines [Slurm's own default].", metavar="NAME")] = None,
    hang_timeout: Annotated[_Text, _option("--hang-timeout", help="Replace a worker that is idle this long while other ranks wait for it; 0 disables [10min].", metavar="DURATION")] = None,
    timeouts: Annotated[_Text, _option("--timeouts", help="Fixed timeouts for recovery and migration, such as members=30min,switch=300 [scaled with step time and state size].", metavar="LIST")] = None,
    state_transport: Annotated[_Text, _option("--state-transport", help="How GPU state is copied: nccl, tcp, or auto (nccl unless TLS is on) [auto].", metavar="NAME")] = None,
    replica_check_steps: Annotated[_Text, _option("--replica-check-steps", help="Compare all replicated state between ranks within this many steps; 0 turns the periodic comparison off [100].", metavar="N")] = None,
    max_restarts: Annotated[_Text, _option("--max-restarts", help="Workers started for lack of a spare, at most [only crash loops are limited].", metavar="N")] = None,
    record_limit: Annotated[_Text, _option("--record-limit", help="Largest per-step record stored inline; larger per-rank state is stored in chunks [4MiB].", metavar="SIZE")] = None,
    record_ack: Annotated[_Text, _option("--record-ack", help="How long a gate waits until another node has the ranks' records [0.2].", metavar="SECONDS")] = None,
    preload: Annotated[_Text, _option("--preload", help="Modules that each node imports once; workers are forked from there.", metavar="MODULES")] = None,
    shutdown_timeout: Annotated[_Text, _option("--shutdown-timeout", help="Time between a forwarded signal and SIGKILL [30].", metavar="SECONDS")] = None,
    signals_to_handle: Annotated[_Text, _option("--signals-to-handle", help="Signals that are forwarded to the ranks and stop the job, besides TERM, INT, HUP and QUIT [SIGUSR1,SIGUSR2].", metavar="LIST")] = None,
    redirects: Annotated[_Text, _option("-r", "--redirects", help="Streams that go to the log files only: 0..3, or 0:1,1:3.", metavar="STREAMS")] = None,
    tee: Annotated[_Text, _option("-t", "--tee", help="Streams that go to console and log files: 0..3, or 0:1,1:3.", metavar="STREAMS")] = None,
    policy: Annotated[_Text, _option("--policy", help="What is done about health signals: a file as keepstep policy show prints it.", metavar="FILE")] = None,
    open_metrics: Annotated[bool, _flag("--open-metrics", help="Processes of this machine read /metrics without a token.")] = False,
    webhook: Annotated[_Text, _option("--webhook", help="Post each incident there, at its begin and end, and the job's end.", metavar="URL")] = None,
    webhook_secret_file: Annotated[_Text, _option("--webhook-secret-file", help="File with the secret that signs these messages.", metavar="FILE")] = None,
    ledger_key: Annotated[_Text, _option("--ledger-key", help="Private Ed25519 key (PEM) that signs the ledger's head every hour.", metavar="FILE")] = None,
    config: Annotated[_Text, _option("--config", help="Settings file [keepstep.toml, when there].", metavar="FILE")] = None,
    take_over: Annotated[_Text, _option("--take-over", help="Go on with a job as this node's agent has inherited it; nothing else is given.", metavar="DIR")] = None,
    module: Annotated[bool, _flag("-m", "--module", help="SCRIPT is a module, as in python -m.")] = False,
    no_python: Annotated[bool, _flag("--no-python", help="SCRIPT is a program of its own.")] = False,
) -> None:  # fmt: skip
    """Host one job's controller; nodes join it with `keepstep agent --join`."""
    from keepstep.config import options

    if take_over is not None:
        from keepstep.launcher.failover import go_on

        raise typer.Exit(go_on(Path(take_over)))
    given = options.as_typed(ctx.params)
    chosen = options.choose(
        given,
        script=script,
        args=tuple(args or ()),
        launch="program" if no_python else "module" if module else "script",
        both=module and no_python,
        environ=os.environ,
        directory=Path.cwd(),
        controller_only=True,
    )
    from keepstep.launcher.head import launch

    raise typer.Exit(launch(chosen, ()))
