"""The checks that `keepstep doctor` runs, in order."""

from __future__ import annotations

import os
import time
from collections.abc import Generator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from keepstep.client.job import controller_of, find_run
from keepstep.config.addresses import RENDEZVOUS_PORT, parse_join
from keepstep.config.settings import SETTINGS_BY_KEY
from keepstep.errors import UsageError
from keepstep.tools.doctor import host
from keepstep.tools.doctor.cluster import ControllerChecks
from keepstep.tools.doctor.integrations import integration_checks
from keepstep.tools.doctor.pytorch import TorchProbe

LIMIT_S = 18.0
# Scripts select checks by name, so the JSON keeps the names of release 0.1.0.
_JSON_NAMES = {"torch internals": "torch's own pieces"}


def run_checks(
    controller: ControllerChecks | None, *, slots: int, ranks: int, ports: list[int] | None, log_dir: Path
) -> Generator[host.Check, None, None]:
    """Yield each result as soon as it is known. Close the generator to stop the PyTorch probe early."""
    deadline_s = time.monotonic() + LIMIT_S
    with closing(TorchProbe()) as pytorch:  # imports PyTorch in a subprocess while the other checks run
        yield from host.versions()
        yield from host.native_libraries()
        yield host.process_watching()
        yield host.stacks()
        yield host.shared_memory(slots, SETTINGS_BY_KEY["record_limit"].default)
        yield host.sockets()
        yield host.file_limit(ranks)
        yield from host.ports(ports or [RENDEZVOUS_PORT], asked=bool(ports))
        yield from host.run_directory(log_dir)
        yield from host.gpus()
        yield from integration_checks()
        if controller is not None:
            yield from controller.checks()
        yield from pytorch.checks(deadline_s)


def json_report(checks: Sequence[host.Check]) -> dict[str, Any]:
    """Return the document that --json prints."""
    rows = [
        {
            "name": _JSON_NAMES.get(check.name, check.name),
            "outcome": check.outcome,
            "found": check.found,
            "cure": check.fix if check.outcome != "ok" else "",
        }
        for check in checks
    ]
    report = {"ok": all(check.outcome != "failed" for check in checks), "checks": rows}
    if figures := {name: value for check in checks for name, value in check.figures.items()}:
        report["figures"] = figures
    return report


def find_controller(given: dict[str, str | None], run: str | None) -> ControllerChecks | None:
    """Return the controller to check, if any. Raises UsageError for invalid options."""
    if given["join"] and run:
        raise UsageError("--join and --run are mutually exclusive")
    if given["join"]:
        from keepstep.config import options

        node, endpoint = options.resolve_agent_options(given, environ=os.environ, directory=Path.cwd())
        assert node.trust.token is not None
        return ControllerChecks(endpoint, node.trust.token, node.trust.tls)
    if run is None:
        return None
    address = controller_of(find_run(run, None))
    return ControllerChecks(parse_join(address.url)[0], address.token, address.tls)
