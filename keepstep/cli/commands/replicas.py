"""The `keepstep replicas` command.

With `--ranks`, the script runs locally for two optimizer steps and is then killed. No code after its second
step is executed.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from keepstep.cli.declaration import Argument, Option, command
from keepstep.cli.job_options import Join, TokenFile, find_job
from keepstep.cli.launch_options import ScriptCommand
from keepstep.cli.output import echo_json


@command(cls=ScriptCommand)
def replicas(
    target: Annotated[str | None, Argument(metavar="[RUN_DIR | SCRIPT]", help="Run directory of the job, or with --ranks a training script. [default: the newest run in keepstep-runs]")] = None,
    args: Annotated[list[str] | None, Argument(metavar="[ARGS]...", help="Arguments for the script.")] = None,
    run: Annotated[str | None, Option("--run", metavar="DIR", help="Same as RUN_DIR.")] = None,
    join: Join = None,
    token_file: TokenFile = None,
    ranks: Annotated[int | None, Option("--ranks", min=1, max=4096, metavar="N", help="Run SCRIPT on this machine with N ranks for two optimizer steps, and inspect its state.")] = None,
    nodes: Annotated[int, Option("--nodes", min=1, max=4096, metavar="M", help="With --ranks, assume that the ranks are spread over M nodes.")] = 1,
    limit: Annotated[float, Option("--limit", min=1.0, metavar="DURATION", help="With --ranks, the time limit for the two steps.")] = 600.0,
    as_json: Annotated[bool, Option("--json", help="Print JSON.")] = False,
) -> None:  # fmt: skip
    """Show how a job's state is replicated across ranks.

    Lists how many live copies each part of the state has, which nodes hold them, which state has no
    replica, and whether mirrors cover it.
    """

    from keepstep.errors import UsageError

    rest = list(args or ())
    if ranks is not None:
        if not target:
            raise UsageError("no script given: keepstep replicas --ranks N SCRIPT [ARGS]...")
        if ranks % nodes:
            raise UsageError(f"{ranks} ranks cannot be spread evenly over {nodes} nodes")
        from keepstep.tools.replicas_trial import trial

        table = trial(Path(target), rest, ranks=ranks, nodes=nodes, limit_s=limit)
    else:
        if rest == ["--json"]:
            rest, as_json = [], True
        if rest:
            raise UsageError(f"unexpected argument {rest[0]!r}: to inspect a script, put --ranks N before it")
        from keepstep.client.job import replicas_of

        table = replicas_of(find_job(target, run, join, token_file))
    if as_json:
        echo_json(table)
        return
    from keepstep.cli.replicas_view import show

    show(table)
