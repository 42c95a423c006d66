"""List the public interface of the importable Keepstep, one item per line.

The `interface.txt` of the releases up to 0.6.0 holds these lists.
"""

from __future__ import annotations

import contextlib
import inspect
import io
import json
import os
import pkgutil
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx

import keepstep
from keepstep.cli import main
from keepstep.config.settings import SETTINGS
from keepstep.controller.api.app import build_app
from keepstep.ledger.rundir import RunDirectory
from keepstep.monitor.network.paths.topology import read_topology
from keepstep.tools.demo.runs import DemoOutcome
from keepstep.tools.prove.compare import RunDifference
from keepstep.tools.prove.runs import Proof

TIMEOUT_S = 100
PYTHON_NAMES = {
    "keepstep": "init Run KeepstepError __version__",
    "keepstep.errors": "KeepstepError UsageError ProtectionError WireError InvariantError StepInterrupted",
    "keepstep.trainer.api": "init Run",
    "keepstep.trainer.step": "Step",
    "keepstep.monitor.source": "NotHereError Place Rises Source judged",
    "keepstep.controller.verify_ledger": "entry_hash first_flaw",
    "keepstep.__main__": "main",
    "keepstep.sim.__main__": "main",
}
FINISHED_COMMANDS = (
    "status run",
    "incidents --run run",
    "incidents show 1 --run run",
    "replicas --run run",
    "guarantee report run/ledger.sqlite",
)
TRANSPARENT_COMMANDS = (
    "status transparent-ddp/run",
    "incidents --run transparent-ddp/run",
    "guarantee report transparent-ddp/run/ledger.sqlite",
)
FILE_COMMANDS = (
    "policy test signals.jsonl --policy policy.toml",
    "simulate trace.csv --gpus 16 --seed 1",
    "simulate trace.jsonl --gpus 16 --seed 1",
    "cost --gpus 1024 --failures 200 --seed 1",
)
LIVE_COMMANDS = ("status run", "health --run run", "fill list --run run")
LIVE_ROUTES = ("job", "status", "incidents", "incidents/1", "replicas", "clock")


def unpack(release: str, folder: Path) -> Path:
    """Copy a recorded release to `folder`, and extract its run directories and checkpoints there.

    The `.tar.xz` archives have large contents, so only their own tests extract them.
    """
    shutil.copytree(Path(__file__).parent / release, folder)
    for path in folder.glob("*.tar.gz"):
        extract(path, folder)
    return folder


def extract(path: Path, folder: Path) -> None:
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)


def cli(line: str) -> str:
    """Run a command that must succeed, and return its output."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        code = main.run(line.split())
    assert code == 0, f"keepstep {line}: exit code {code}\n{output.getvalue()}"
    return output.getvalue()


def keys(prefix: str, value: Any) -> Iterator[str]:
    """Yield the path of every JSON key. Keys that are data, such as ranks, become `*`."""
    if isinstance(value, list):
        for item in value:
            yield from keys(f"{prefix}[]", item)
    elif isinstance(value, dict):
        for key, item in value.items():
            path = f"{prefix}.{key if key.isidentifier() else '*'}"
            yield path
            yield from keys(path, item)


def json_keys(section: str, commands: tuple[str, ...]) -> Iterator[str]:
    for line in commands:
        if line.startswith("cost"):
            cli(f"{line} --json cost.json")
            text = Path("cost.json").read_text()
        else:
            text = cli(f"{line} --json")
        for document in text.splitlines() if line.startswith("policy") else [text]:
            yield from keys(f"{section} {line}: ", json.loads(document))


def topologies() -> Iterator[str]:
    """Yield what the topology files in the working directory declare."""
    for path in Path().glob("topology.*"):
        topology = read_topology(path)
        for name, switches in (*topology.neighbours.items(), *topology.hosts.items()):
            yield f"topology {path}: {name} is linked to {' '.join(sorted(switches))}"
        yield from (f"topology {path}: {name} has {address}" for address, name in topology.addresses.items())


def _root_command() -> Any:
    if hasattr(main.app, "params"):
        return main.app
    from typer.main import get_command  # releases up to 0.3.0 use Typer

    return get_command(main.app)


def _command(name: str, command: Any) -> Iterator[str]:
    yield f"static command {name}"
    for parameter in command.params:
        for flag in (*parameter.opts, *parameter.secondary_opts):
            if flag.startswith("-"):
                yield f"static flag {name} {flag}{'' if parameter.is_flag else ' VALUE'}"
    for child in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from _command(f"{name} {child}", command.get_command(None, child))


def _python(name: str, value: Any) -> Iterator[str]:
    yield f"static python {name}"
    if inspect.isfunction(value):
        parameters = inspect.signature(value).parameters.values()
        required = [one.name for one in parameters if one.default is one.empty and "*" not in str(one)]
        yield f"static python {name} requires ({', '.join(required)})"
        for position, one in enumerate(parameters):
            where = position if one.kind is one.POSITIONAL_OR_KEYWORD else one.kind.description
            yield f"static python {name} accepts {one.name} ({where})"
    elif inspect.isclass(value) and issubclass(value, BaseException):
        yield from (f"static python {name} is a {base.__name__}" for base in value.__mro__[1:-1])
    elif inspect.isclass(value):
        for member, one in inspect.getmembers(value):
            if not member.startswith("_"):
                yield from _python(f"{name}.{member}", one)


def static() -> Iterator[str]:
    """Yield what can be listed without a job."""
    root = Path(keepstep.__file__).parents[1]
    yield from _command("keepstep", _root_command())
    for module, names in PYTHON_NAMES.items():
        for name in names.split():
            yield from _python(f"{module}.{name}", pkgutil.resolve_name(f"{module}:{name}"))
    yield from (f"static setting {one.name} {one.variable}" for one in SETTINGS)
    for route in build_app(Mock(token="token")).routes:
        yield from (
            f"static route {method} {route.path}" for method in getattr(route, "methods", ["WEBSOCKET"])
        )
    project = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    yield from (f"static extra {name}" for name in project["optional-dependencies"])
    for path in (*root.glob("examples/*.py"), *root.glob("deploy/*/*")):
        yield f"static file {path.relative_to(root)}"
    rules = (root / "deploy/prometheus/keepstep.rules.yml").read_text(encoding="utf-8")
    yield from (f"static alert {name}" for name in re.findall(r"alert: (\w+)", rules))
    # A unit test checks this page against the code. It also lists metrics that a small job does not export.
    page = (root / "docs/reference/metrics.md").read_text(encoding="utf-8")
    yield from (f"static metric {name}" for name in re.findall(r"(?m)^\| `(keepstep_\w+)", page))
    yield from _results()


def _results() -> Iterator[str]:
    """Yield the JSON keys of the commands that would take several jobs to run."""
    yield from keys(
        "static prove: ", Proof(steps=1, first_difference=RunDifference(what="exit", name="")).as_json()
    )
    yield from keys("static demo: ", DemoOutcome.as_json(Mock()))


def _incidents_are_complete() -> bool:
    incidents = json.loads(cli("incidents --run run --json"))
    return len(incidents) == 2 and all(one["state"] == "closed" and one.get("gathered") for one in incidents)


def live(job_name: str) -> Iterator[str]:
    """Run train.py of the working directory through two kills, and query it before and after it finishes."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    faults = json.dumps(["rank=1,step=4,at=backward", "rank=0,step=8,at=gate"])
    command = [sys.executable, *f"-m keepstep run --job {job_name} --metrics-port {port} train.py".split()]
    with subprocess.Popen(command, env={**os.environ, "KEEPSTEP_FAULTS": faults}) as job:
        try:
            deadline_s = time.monotonic() + TIMEOUT_S
            while not Path("paused").exists() or not _incidents_are_complete():
                assert job.poll() is None and time.monotonic() < deadline_s
                time.sleep(0.1)
            yield from json_keys("live running", LIVE_COMMANDS)
            address = RunDirectory(Path("run")).address()
            assert address is not None
            with httpx.Client(
                headers={"Authorization": f"Bearer {address.token}"}, trust_env=False
            ) as client:
                for route in LIVE_ROUTES:
                    answer = client.get(f"{address.url}/api/{route}").raise_for_status()
                    yield from keys(f"live /api/{route}: ", answer.json())
                for url in (address.url, f"http://127.0.0.1:{port}"):
                    text = client.get(f"{url}/metrics").raise_for_status().text
                    yield from (f"live metric {name}" for name in re.findall(r"# TYPE (keepstep_.*)", text))
            Path("paused").unlink()
            assert job.wait(TIMEOUT_S) == 0
        finally:
            job.terminate()
