"""Run the job with torchrun when KEEPSTEP_DISABLE=1 is set."""

from __future__ import annotations

import os
import sys

from keepstep.agent.workers.environment import command_line
from keepstep.config.options import RunOptions
from keepstep.config.settings import DEFAULT_SIGNALS
from keepstep.core.launch import VIRTUAL_RANK_VARIABLE
from keepstep.errors import UsageError
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE, torchrun_arguments


def torchrun_command(options: RunOptions) -> list[str]:
    """Return the torchrun command for the same job, without spares, a ledger or recovery."""
    how = {"script": [], "module": ["--module"], "program": ["--no-python"]}[options.launch]
    where = ["--standalone"]
    if options.endpoint is not None and (options.rank_inferred or options.min_nodes) and options.nnodes > 1:
        where = [
            *(
                "--nnodes",
                f"{options.min_nodes}:{options.nnodes}" if options.min_nodes else str(options.nnodes),
                "--rdzv-backend",
                "c10d",
                "--rdzv-endpoint",
                str(options.endpoint),
            ),
            *("--rdzv-conf", f"is_host={int(not options.joins)}"),
        ]
    elif options.endpoint is not None:
        where = [
            *("--nnodes", str(options.nnodes), "--node-rank", str(options.node_rank)),
            *("--master-addr", options.endpoint.host, "--master-port", str(options.endpoint.port)),
        ]
    if (options.tee, options.redirects) != ("0", "0"):
        where += ["--log-dir", str(options.run_dir), "--tee", options.tee, "--redirects", options.redirects]
    if options.node is not None and options.node.shown_slots is not None:
        where += ["--local-ranks-filter", ",".join(map(str, sorted(options.node.shown_slots)))]
    if options.node is not None and options.node.numa_binding is not None:
        where += ["--numa-binding", options.node.numa_binding]
    if options.signals != DEFAULT_SIGNALS:
        where += ["--signals-to-handle", ",".join(one.name for one in options.signals)]
    torchrun = [sys.executable, "-m", "torch.distributed.run", *where]
    size = ["--nproc-per-node", str(options.ranks_per_node)]
    if shared_gpus := options.env.get(SHARED_GPUS_VARIABLE):
        return [*torchrun, *size, *torchrun_arguments(int(shared_gpus), command_line(options))]
    if VIRTUAL_RANK_VARIABLE in options.env:
        torchrun += ["--virtual-local-rank"]
    return [
        *(*torchrun, *size, *how, options.script),
        *(["--"] if options.args[:1] == ("--",) else []),  # torchrun drops the first
        *options.args,
    ]


def exec_torchrun(options: RunOptions) -> None:
    """Replace this process with torchrun. Raises UsageError on a spare node."""
    unranked_spare = options.node is not None and options.node.unranked and "keepstep" in options.node.labels
    if options.node_rank >= options.nnodes or unranked_spare:
        raise UsageError("KEEPSTEP_DISABLE=1: torchrun has no spares, so this node is not needed")
    sys.stdout.flush()
    sys.stderr.flush()
    command = torchrun_command(options)
    os.execv(command[0], command)
