"""The archive of the GPU test: results, a description of each machine, and the jobs' logs, without secrets."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from keepstep.agent.diagnostics.bundle import Archive
from keepstep.errors import UsageError
from keepstep.inputs.files import read_bytes
from keepstep.inputs.limits import MAX_PEM_BYTES
from keepstep.inputs.redaction import Redactor
from keepstep.inputs.secret_values import is_secret_name
from keepstep.system.paths import is_file
from keepstep.wire.transport.auth import read_token

MAX_FILE_BYTES = 512 << 10
MAX_TEXT_BYTES = 100 << 20
MAX_ARCHIVE_BYTES = 20_000_000  # GitHub accepts attachments of 25 MB
PACKING_S = 10.0  # Slurm kills a cancelled job after 30 s by default

# The most useful files come first. Only these are packed, which leaves out token files and all that is not text.
_PATTERNS = (
    "*.stacks.txt",
    "node-*/gpu-events.jsonl",
    "node-0/*",
    "*.console.txt",
    "*.status.json",
    "*.ledger.jsonl",
    "node-*/*",
    "node-0/after-*/*",
    "*/logs/*.stderr",
    "*/logs/*.stdout",
    "*/logs/*.log",
    "*.results/*.json",
    "node-*/after-*/*",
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


def write_archive(
    out: Path,
    folder: Path,
    report: Mapping[str, Any],
    redactor: Redactor,
    patterns: Sequence[str] = _PATTERNS,
) -> int:
    """Pack the report and the matching files of `folder`, and return how many were left out. Raises OSError."""
    deadline_s = time.monotonic() + PACKING_S
    archive = Archive(MAX_TEXT_BYTES, MAX_ARCHIVE_BYTES, out)
    # Redacting the encoded text could remove the backslash before a quote.
    checks = [{key: redactor.clean_text(text) for key, text in check.items()} for check in report["checks"]]
    archive.add(f"{folder.name}/results.json", json.dumps({**report, "checks": checks}, indent=1).encode())
    for path in dict.fromkeys(_files(folder, patterns)):
        name = str(path.relative_to(folder.parent))
        if time.monotonic() < deadline_s and (data := _both_ends(path)) is not None:
            archive.add(name, redactor.clean(data))
        else:
            archive.left_out.append(name)
    archive.finish()
    return len(archive.left_out)


def _files(folder: Path, patterns: Sequence[str]) -> Iterator[Path]:
    for pattern in patterns:
        yield from (path for path in sorted(folder.glob(pattern)) if is_file(path) and not path.is_symlink())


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
