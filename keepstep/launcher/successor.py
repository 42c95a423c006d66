"""Start the controller that replaces a failed one, from the failover state stored on this node."""

from __future__ import annotations

import json
import logging
import os
import time
from dataclasses import replace
from pathlib import Path

from keepstep import clock
from keepstep.config.auth import TOKEN_VARIABLE
from keepstep.config.failover_state import FailoverState, read_failover_state
from keepstep.config.network import save_topology
from keepstep.config.options import RunOptions, format_host, resolve_run_options
from keepstep.controller import resume
from keepstep.controller.api.server import bind
from keepstep.errors import KeepstepError, UsageError
from keepstep.launcher.head import launch
from keepstep.ledger.rundir import RunDirectory, is_storage_failure
from keepstep.ledger.store import LedgerEntry, restore
from keepstep.system import private_files
from keepstep.system.paths import exists

RETRY_S = 2.0
STORAGE_TIMEOUT_S = 3600.0

log = logging.getLogger("keepstep.controller")


def run_successor(folder: Path) -> int:
    """Run as the job's new controller and return the job's exit code. Raises KeepstepError and OSError.

    This node has given up its vote, so the others may be unable to elect another. It waits for failing storage.
    """
    until_s = clock.running_s() + STORAGE_TIMEOUT_S
    has_warned = False
    while True:
        try:
            return launch(_prepare(folder), ())
        except (KeepstepError, OSError) as error:
            if not is_storage_failure(error) or clock.running_s() >= until_s:
                raise
            if not has_warned:
                log.warning("cannot take over until the storage of %s works again: %s", folder, error)
            has_warned = True
        time.sleep(RETRY_S)


def _prepare(folder: Path) -> RunOptions:
    failover_state = read_failover_state(folder)
    run_dir = RunDirectory(folder)
    if not exists(run_dir.ledger):  # it is written last, and exists if this controller is being restarted
        port = failover_state.port if _is_free(failover_state.advertise, failover_state.port) else 0
        resume.save_job_file(run_dir, failover_state.spec, failover_state.advertise, port)
        lines = failover_state.entries.read_text().splitlines()
        restore(run_dir.ledger, [LedgerEntry(*json.loads(line)) for line in lines])
    return _options(failover_state, folder)


def _is_free(host: str, port: int) -> bool:
    try:
        bind(host, port).close()
    except UsageError:
        return False
    return True


def _options(failover_state: FailoverState, folder: Path) -> RunOptions:
    policy = folder / "policy.toml"
    private_files.write(policy, failover_state.policy)
    given = {
        **failover_state.settings,
        "log_dir": str(folder),
        "job": failover_state.spec.job,
        "bind": f"{format_host(failover_state.advertise)}:0",
        "policy": str(policy),
        **{
            name: os.environ[f"KEEPSTEP_{name.upper()}"]
            for name in ("tls_cert", "tls_key", "tls_ca")
            if f"KEEPSTEP_{name.upper()}" in os.environ
        },
    }
    if failover_state.topology is not None:
        given["net_topology"] = str(save_topology(failover_state.topology, folder))
    options = resolve_run_options(
        given,
        script=failover_state.spec.script,
        args=failover_state.spec.args,
        launch=failover_state.spec.launch,
        both=False,
        # The agent has written this file. The check of a user's token file would refuse it on a mount with a fixed mode.
        environ={TOKEN_VARIABLE: RunDirectory(folder).token_file.read_text()},
        directory=folder,
        controller_only=True,
    )
    return replace(options, failover_state=failover_state)
