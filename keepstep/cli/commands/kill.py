"""The `keepstep kill` command."""

from __future__ import annotations

from typing import Annotated

from keepstep.cli.declaration import Option, command
from keepstep.cli.job_options import Join, Run, TokenFile, find_job
from keepstep.cli.output import echo, warn
from keepstep.errors import UsageError


@command()
def kill(
    rank: Annotated[int, Option("--rank", min=0, metavar="R", help="Rank to kill.")],
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
) -> None:  # fmt: skip
    """Kill a rank on this machine, to test a recovery.

    Sends SIGKILL, and the job counts that as a real failure. On GPUs, it first waits until the node's
    collectives have finished or stand still, because a kill during an NVLink transfer can fault the other GPUs.
    """
    from keepstep.client.job import controller_of, status_of
    from keepstep.tools.local_job import kill_worker

    found = find_job(None, run, join, token_file)
    controller_of(found)  # the PIDs of a job that has ended may belong to other processes
    status = status_of(found)
    row = next((row for row in status["workers"] if row["rank"] == rank and row.get("pid")), None)
    if row is None:
        raise UsageError(f"no worker runs rank {rank}: see `keepstep status`")
    if not kill_worker(status["job"], row["worker"], row["pid"], node=row["node"], warn=warn):
        raise UsageError(
            f"worker {row['worker']} of rank {rank} is not one of your processes on this machine: "
            f"run the command on {row['node']}, as the job's user"
        )
    echo(f"killed worker {row['worker']}, which ran rank {rank}")
