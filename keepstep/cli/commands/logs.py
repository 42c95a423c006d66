"""The `keepstep logs` command."""

from __future__ import annotations

import datetime
import time
from typing import TYPE_CHECKING, Annotated

from keepstep.cli.declaration import Argument, Option, command
from keepstep.cli.job_options import Join, TokenFile, find_job
from keepstep.cli.output import echo_script_output, warn

if TYPE_CHECKING:
    from keepstep.agent.logs.reader import LogLine


@command()
def logs(
    run_dir: Annotated[str | None, Argument(metavar="[RUN_DIR]", help="Run directory of the job. [default: the newest in keepstep-runs]")] = None,
    run: Annotated[str | None, Option("--run", metavar="DIR", help="Same as RUN_DIR.")] = None,
    join: Join = None,
    token_file: TokenFile = None,
    follow: Annotated[bool, Option("-f", "--follow", help="Keep printing new lines until the job ends.")] = False,
    rank: Annotated[int | None, Option("--rank", metavar="R", min=0, help="Show only this rank, across all workers that have run it.")] = None,
    node: Annotated[str | None, Option("--node", metavar="NODE", help="Show only the workers of this node.")] = None,
    since: Annotated[str | None, Option("--since", metavar="WHEN", help="Show only lines since this time: 10m, 2h, 14:30 or 2026-11-30T14:30.")] = None,
) -> None:  # fmt: skip
    """Show worker output from all nodes in time order."""
    from keepstep.agent.logs.reader import Query
    from keepstep.client.log_query import check_query, open_streams, parse_since, warn_failed_streams

    found = find_job(run_dir, run, join, token_file, include_agent_only=True)
    since_ns = 0 if since is None else parse_since(since, time.time())
    query = Query(rank=rank, node=node, since_ns=since_ns, whole=follow)
    check_query(found, query)
    if follow:
        from keepstep.client.log_follower import LogFollower

        LogFollower(found, query, lambda line: echo_script_output(format_line(line)), warn).run()
        return
    from keepstep.client.clocks import Corrector
    from keepstep.client.logs import MergedLog, widened

    corrector = Corrector(found, warn)
    streams = open_streams(found, widened(query, corrector), warn)
    for line in MergedLog(streams, corrector, since_ns).lines():
        echo_script_output(format_line(line))
    warn_failed_streams(streams, warn)


def format_line(line: LogLine) -> str:
    """Format a log line with its time and origin."""
    when = datetime.datetime.fromtimestamp(line.time_ns / 1e9).strftime("%H:%M:%S.%f")[:-3]
    if line.note:
        return f"{when} --- {line.text} ---"
    who = f"worker {line.worker}"
    if line.rank is not None:
        who = f"rank {line.rank} | {who} | gen {line.generation}"
    return f"{when} [{who}] {line.text}"
