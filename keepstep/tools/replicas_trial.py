"""Run a script locally with N ranks until every rank has described its state."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from keepstep.config.script_check import check_script
from keepstep.core.job.protection.mirrors import mirror_helps
from keepstep.core.job.protection.replica_rules import ABOUT, table_with_summary
from keepstep.core.replicas.table import Holder, ReplicaTable
from keepstep.core.state.protection.mirrors import MirrorState
from keepstep.errors import KeepstepError, UsageError
from keepstep.inputs.messages import warn
from keepstep.tools.local_job import JobFailed, LaunchedJob, find_sharing, read_notes

POLL_S = 0.1
ENVIRONMENT = {
    "KEEPSTEP_DRY_RUN": "1",
    "KEEPSTEP_SHUTDOWN_TIMEOUT": "0",  # SIGKILL, so that the script's signal handlers save nothing
    "KEEPSTEP_REDUNDANCY": "off",
    "KEEPSTEP_MODE": "run",
    "KEEPSTEP_MAX_RESTARTS": "0",
}


def trial(
    script: Path, arguments: Sequence[str], *, ranks: int, nodes: int, limit_s: float
) -> dict[str, Any]:
    """Return the table for `keepstep replicas`. Raises UsageError, or KeepstepError if the script fails."""
    check_script(str(script), "script")
    folder = Path(tempfile.mkdtemp(prefix="keepstep-replicas-"))
    try:
        body = _described(script, arguments, ranks, folder, limit_s)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    table = ReplicaTable.load(body)
    per_node = ranks // nodes
    holders = {rank: Holder(rank, f"node{rank // per_node}") for rank in range(ranks)}
    replica_sets: dict[str, list[int]] = {}
    for rank, shard in table.shards().items():
        replica_sets.setdefault(shard, []).append(rank)
    mirrors = {  # as `--redundancy auto` would assign them
        rank: MirrorState(node=f"node{(rank // per_node + 1) % nodes}", reason="a trial builds no mirror")
        for replicas in replica_sets.values()
        if mirror_helps((holders[rank].node for rank in replicas), several_nodes=nodes > 1)
        for rank in replicas
    }
    return table_with_summary(table, holders, 0, mirrors)


def _described(
    script: Path, arguments: Sequence[str], ranks: int, folder: Path, limit_s: float
) -> dict[str, Any]:
    run_dir = folder / "run"
    environment = dict(ENVIRONMENT)
    if sharing := find_sharing(ranks=ranks, spares=0):
        warn(sharing.summary)
        environment |= sharing.variables
    with LaunchedJob(
        script, arguments, ranks=ranks, spares=0, run_dir=run_dir, environment=environment
    ) as job:
        found: list[dict[str, Any]] = []

        def described() -> bool:
            found.extend(read_notes(run_dir, ABOUT))
            return bool(found)

        try:
            job.wait_until(
                described, timeout_s=limit_s, what="two optimizer steps on every rank", poll_s=POLL_S
            )
        except JobFailed as error:
            if job.exit_code == 0:
                raise UsageError(
                    "the script exited before its second optimizer step, so its state is unknown"
                ) from None
            raise KeepstepError(str(error)) from None
        return found[-1]
