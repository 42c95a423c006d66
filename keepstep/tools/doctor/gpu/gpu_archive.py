"""The archive of the GPU test: results, a description of each machine, and the jobs' logs, without secrets."""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
import platform
import re
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from keepstep import __version__
from keepstep.agent.diagnostics.bundle import Archive
from keepstep.agent.logs.redact import Redactor
from keepstep.errors import UsageError
from keepstep.inputs.files import read_bytes
from keepstep.inputs.limits import MAX_PEM_BYTES
from keepstep.inputs.secret_values import is_secret_name
from keepstep.tools.doctor.gpu.time_limit import GpuTestLimit
from keepstep.wire.transport.auth import read_token

MAX_FILE_BYTES = 512 << 10
MAX_TEXT_BYTES = 100 << 20
MAX_ARCHIVE_BYTES = 20_000_000  # GitHub accepts attachments of 25 MB
PACKING_S = 10.0  # Slurm kills a cancelled job after 30 s by default
COMMANDS_S = 20.0

_COMMANDS = {
    "gpus.txt": ("nvidia-smi", "-q"),
    "topology.txt": ("nvidia-smi", "topo", "-m"),
    "rdma.txt": ("ibv_devinfo",),
    "cpus.txt": ("lscpu",),
    "limits.txt": ("cat", "/proc/self/limits", "/proc/meminfo"),
    "nccl.conf.txt": ("cat", "/etc/nccl.conf"),
}
_VARIABLES = re.compile(r"(NCCL|TORCH|PYTORCH|CUDA|CUBLAS|NVIDIA|GLOO|UCX|FI|OFI|LD)_")
_PACKAGES = re.compile(r"torch|nvidia|nccl|cuda|triton|transformer.engine|numpy", re.IGNORECASE)
# The most useful files come first. Only these are packed, which leaves out token files and all that is not text.
_PATTERNS = (
    "*.stacks.txt",
    "node-0/*",
    "*.console.txt",
    "*.status.json",
    "*.ledger.jsonl",
    "node-*/*",
    "*/logs/*.stderr",
    "*/logs/*.stdout",
    "*/logs/*.log",
    "*.results/*.json",
    "*/evidence/**/stacks.txt",
)


def redactor_for(environ: Mapping[str, str], token: str) -> Redactor:
    """Return a redactor for the jobs' token, the secrets in `environ`, and those in the files that it names."""
    secrets = [token, read_token(token)]
    for name, value in environ.items():
        if not (is_secret_name(name) or "WEBHOOK" in name):
            continue
        if os.path.isfile(value):
            with contextlib.suppress(UsageError):
                text = read_bytes(value, limit_bytes=MAX_PEM_BYTES).decode(errors="replace")
                secrets += map(str.strip, text.splitlines())
        elif not os.path.exists(value):
            secrets += value.splitlines()  # a log may put a prefix before each line
    redactor = Redactor(*secrets, *(json.dumps(secret)[1:-1] for secret in secrets))
    redactor.learn(environ)
    return redactor


def describe_machine(folder: Path, redactor: Redactor, limit: GpuTestLimit) -> None:
    """Write this machine's versions, variables and topology into `folder`. Raises OSError or GpuTestStopped."""
    folder.mkdir(exist_ok=True)
    packages = (package.metadata for package in importlib.metadata.distributions())
    versions = {
        "keepstep": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "host": platform.node(),
        "uid": os.geteuid(),
        "packages": {row["Name"]: row["Version"] for row in packages if _PACKAGES.search(row["Name"] or "")},
    }
    (folder / "versions.json").write_text(json.dumps(versions, indent=1))
    variables = [f"{name}={value}\n" for name, value in sorted(os.environ.items()) if _VARIABLES.match(name)]
    (folder / "variables.txt").write_bytes(redactor.clean(os.fsencode("".join(variables))))

    children = {}
    try:
        for name, command in _COMMANDS.items():
            with (folder / name).open("w") as out:
                try:
                    children[name] = subprocess.Popen(
                        command, stdin=subprocess.DEVNULL, stdout=out, stderr=out
                    )
                except OSError as error:
                    out.write(f"cannot run {command[0]}: {error.strerror}\n")
        limit.wait(lambda: all(child.poll() is not None for child in children.values()), COMMANDS_S)
    finally:
        for name, child in children.items():
            if child.poll() is None:
                child.kill()  # without a wait, because a faulty driver can keep it from exiting
                with (folder / name).open("a") as out:
                    out.write("\nThe command did not finish.\n")


def write_archive(out: Path, folder: Path, report: Mapping[str, Any], redactor: Redactor) -> int:
    """Pack the report and the files of `folder`, and return how many were left out. Raises OSError."""
    deadline_s = time.monotonic() + PACKING_S
    out.touch(mode=0o600)
    archive = Archive(MAX_TEXT_BYTES, MAX_ARCHIVE_BYTES, out)
    # Redacting the encoded text could remove the backslash before a quote.
    checks = [{key: redactor.clean_text(text) for key, text in check.items()} for check in report["checks"]]
    archive.add(f"{folder.name}/results.json", json.dumps({**report, "checks": checks}, indent=1).encode())
    for path in dict.fromkeys(_files(folder)):
        name = str(path.relative_to(folder.parent))
        if time.monotonic() < deadline_s and (data := _both_ends(path)) is not None:
            archive.add(name, redactor.clean(data))
        else:
            archive.left_out.append(name)
    archive.finish()
    return len(archive.left_out)


def _files(folder: Path) -> Iterator[Path]:
    for pattern in _PATTERNS:
        yield from (path for path in sorted(folder.glob(pattern)) if path.is_file() and not path.is_symlink())


def _both_ends(path: Path) -> bytes | None:
    """Return a file, or its start and end, or None if it is unreadable. NCCL logs its setup first, and errors last."""
    half = MAX_FILE_BYTES // 2
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
            if len(data) <= MAX_FILE_BYTES:
                return data
            file.seek(-half, os.SEEK_END)
            end = file.read(half)
    except OSError:
        return None
    # Only whole lines are kept, because a part of a secret would not be recognized.
    return data[:half].rpartition(b"\n")[0] + b"\n[the middle is left out]\n" + end.partition(b"\n")[2]
