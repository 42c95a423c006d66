"""The `keepstep rehearse` command."""

from __future__ import annotations

from typing import Annotated

from keepstep.cli.declaration import CommandExit, Option, command
from keepstep.cli.job_options import Join, Run, TokenFile, find_job, job_flags, requesting_user


@command()
def rehearse(
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
    wait: Annotated[float, Option("--wait", min=0.0, metavar="DURATION", help="How long to wait for the result; 0 returns immediately. The rehearsal continues either way.")] = 3600.0,
    as_json: Annotated[bool, Option("--json", help="Print the result as JSON, and the progress on stderr.")] = False,
) -> None:  # fmt: skip
    """Test a running job's recovery by repeating one step.

    All ranks restart in place, repeat the step, and compare its batches, losses and gradient samples with
    the first attempt. Training pauses as in a real recovery. A job with --checkpoint-dir saves first. Any
    other job can lose its progress if the recovery fails.

    Exits with 0 if the attempts agree, 1 if they differ or the recovery fails, 2 if the job rejects the
    request, 5 without a result, and 75 if the result is not known yet.
    """
    from keepstep.cli.progress import follow_rehearsal
    from keepstep.client.job import request, status_of

    found = find_job(None, run, join, token_file)
    earlier = status_of(found, most=1).get("rehearsal")
    request(found, "/api/rehearsals", {"by": requesting_user()})
    number = earlier["number"] + 1 if earlier else 1
    raise CommandExit(
        follow_rehearsal(found, number, wait, job_flags(run, join, token_file), as_json=as_json)
    )
