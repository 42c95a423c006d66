"""Start the controller that replaces a failed one, from the failover state stored on this node."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path

from keepstep.config.failover_state import Estate, read_estate
from keepstep.config.options import RunOptions, choose, format_host
from keepstep.controller import resume
from keepstep.controller.api.server import bind
from keepstep.errors import UsageError
from keepstep.launcher.head import launch
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Entry, restore


def go_on(folder: Path) -> int:
    """Run as the job's new controller and return the job's exit code. Raises UsageError."""
    estate, run_dir = read_estate(folder), RunDirectory(folder)
    if not run_dir.ledger.exists():  # it exists if this controller is being restarted
        lines = estate.entries.read_text().splitlines()
        restore(run_dir.ledger, [Entry(*json.loads(line)) for line in lines])
        port = estate.port if _is_free(estate.advertise, estate.port) else 0
        resume.keep(run_dir, estate.spec, estate.advertise, port)
    return launch(_options(estate, folder), ())


def _is_free(host: str, port: int) -> bool:
    try:
        bind(host, port).close()
    except UsageError:
        return False
    return True


def _options(estate: Estate, folder: Path) -> RunOptions:
    policy = folder / "policy.toml"
    policy.write_text(estate.policy)
    given = {
        **estate.settings,
        "log_dir": str(folder),
        "token_file": str(folder / "token"),
        "job": estate.spec.job,
        "bind": f"{format_host(estate.advertise)}:0",
        "policy": str(policy),
        **{
            name: os.environ[f"KEEPSTEP_{name.upper()}"]
            for name in ("tls_cert", "tls_key", "tls_ca")
            if f"KEEPSTEP_{name.upper()}" in os.environ
        },
    }
    options = choose(
        given,
        script=estate.spec.script,
        args=estate.spec.args,
        launch=estate.spec.launch,
        both=False,
        environ={},
        directory=folder,
        controller_only=True,
    )
    return replace(options, estate=estate)
