"""Evidence that a folder of an HTTP server holds files, which a drill may download again.

A queue can answer a GET under any name, and some frameworks give every answer an ETag. So a folder counts only while
all answers that the job has got from it had a strong validator, and no path has had two of them.

Loader workers get most of these answers. So the processes of a node share the evidence through one file, with a line
for each finding, and a rank passes that on to the drills of other nodes.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Mapping

from keepstep.transparent.sandbox.network.http_request import HttpRequest
from keepstep.transparent.sandbox.originals import files, posix

_FILES, _OTHER = b"+", b"-"
_MAX_FINDINGS = 4096
_MAX_PATHS = 4096

_has_only_files: dict[bytes, bool] = {}  # what this process has found, by folder
_validators: dict[int, str] = {}  # the latest, by path


def strong_validator(headers: Mapping[str, str]) -> str | None:
    """Return what identifies the stored file behind an answer. The names of `headers` are in lower case."""
    if "no-store" in headers.get("cache-control", "").lower():
        return None
    if (tag := headers.get("etag")) and not tag.startswith("W/"):
        return tag
    # A program that makes up its answers gives the current time, if any.
    modified = headers.get("last-modified")
    return modified if modified != headers.get("date", modified) else None


def note(request: HttpRequest, status: int, headers: Mapping[str, str]) -> None:
    """Take an answer as evidence about its folder. Any process and thread of the job may call this."""
    if not request.is_read or status == 304 or status >= 400:
        return
    validator = strong_validator(headers) if status in (200, 206) else None
    is_file = validator is not None
    if validator is not None:
        if len(_validators) >= _MAX_PATHS:
            _validators.clear()
        path = zlib.crc32(f"{request.server}{request.path}".encode())
        is_file = _validators.setdefault(path, validator) == validator
    folder = request.folder_key
    previous = _has_only_files.get(folder)
    if previous is False or previous == is_file:
        return
    if previous is not None or len(_has_only_files) < _MAX_FINDINGS:
        _has_only_files[folder] = is_file
        merge((_FILES if is_file else _OTHER) + folder)


def has_served_files(request: HttpRequest) -> bool:
    """Return whether this process has got only files from the folder that `request` reads. It costs no system call."""
    return request.is_read and _has_only_files.get(request.folder_key, False)


def serves_files(request: HttpRequest) -> bool:
    """Return whether the job has got only files from the folder that `request` reads."""
    if not request.is_read:
        return False
    findings = export().split()
    return _FILES + request.folder_key in findings and _OTHER + request.folder_key not in findings


def export() -> bytes:
    """Return this node's findings, as lines of text."""
    with contextlib.suppress(OSError), files.open(_shared_path(), "rb") as file:
        return bytes(file.read())
    return b""


def merge(findings: bytes) -> None:
    """Add findings to this node's. One against a folder has room whenever that folder has one in its favor."""
    known = set(export().split())
    new = [
        finding
        for finding in findings.split()
        if finding not in known and (len(known) < _MAX_FINDINGS or _FILES + finding[1:] in known)
    ]
    if not new:
        return
    with contextlib.suppress(OSError):
        descriptor = posix.open(_shared_path(), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            posix.write(descriptor, b"\n".join([*new, b""]))
        finally:
            posix.close(descriptor)


def _shared_path() -> str:
    """Return the file's path, which is empty outside a job."""
    segment = os.environ.get("KEEPSTEP_PAGE")
    return os.path.join(os.path.dirname(segment), "file-folders") if segment else ""
