"""Host diagnostics for a failure: GPUs, memory, load, temperature and the kernel log.

Anything that cannot be read (no GPU, no permission) is omitted, and every wait has a deadline.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import time
from collections import deque
from pathlib import Path
from typing import Any

from keepstep.system.linux import CLOCK_BOOTTIME
from keepstep.system.subprocesses import run_program

KERNEL_LINES = 400
RECENT_S = 300.0  # older kernel messages are unlikely to be related to the incident
_TIME = "%Y-%m-%d %H:%M:%S"
MAX_KERNEL_RECORDS = 100_000
MAX_DEVICE_BYTES = 512 << 10
NOTABLE = re.compile(
    r"Xid|NVRM|Out of memory|oom-kill|Hardware Error|\bMCE\b|machine check|I/O error|link (is )?down|"
    r"segfault|hung task|blocked for more than|soft lockup|throttl|critical temperature|mlx\d|EXT4-fs error|XFS.*corrupt",
    re.I,
)
_MEMORY = ("MemTotal", "MemAvailable", "SwapTotal", "SwapFree", "Shmem", "Dirty")


async def devices(deadline_s: float) -> tuple[str, str]:
    """Return the output of `nvidia-smi -q` and a line that names its source or the error."""
    try:
        child = await run_program("nvidia-smi", "-q", timeout_s=deadline_s, stderr=subprocess.STDOUT)
    except TimeoutError:
        return "", f"nvidia-smi timed out after {deadline_s:g} s"
    except (FileNotFoundError, PermissionError):
        return "", "no nvidia-smi: no device readings"
    text = child.stdout[:MAX_DEVICE_BYTES].decode("utf-8", "replace")
    return text, "nvidia-smi -q" if child.returncode == 0 else f"nvidia-smi failed ({child.returncode})"


def host(*folders: Path) -> dict[str, Any]:
    """Return memory, load, pressure, temperature and the disk space of `folders`."""
    found: dict[str, Any] = {"load": list(os.getloadavg()), "cores": os.cpu_count()}
    memory = dict(line.partition(":")[::2] for line in _lines("/proc/meminfo"))
    found["memory"] = {name: memory[name].strip() for name in _MEMORY if name in memory}
    for kind in ("cpu", "memory", "io"):
        if pressure := _lines(f"/proc/pressure/{kind}"):
            found[f"{kind}_pressure"] = pressure
    temperatures = {}
    for zone in sorted(Path("/sys/class/thermal").glob("thermal_zone*"))[:64]:
        with contextlib.suppress(OSError, ValueError):
            name = (zone / "type").read_text().strip()
            temperatures[f"{zone.name} {name}"] = int((zone / "temp").read_text()) / 1000
    if temperatures:
        found["heat_celsius"] = temperatures
    for folder in folders:
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(folder)
            found.setdefault("room", {})[str(folder)] = {"free_bytes": usage.free, "bytes": usage.total}
    return found


def kernel_lines() -> tuple[list[str], str]:
    """Return the latest kernel log lines with timestamps, and the reason if any are missing."""
    try:
        descriptor = os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        return [], f"cannot read the kernel log: {error.strerror}"
    booted_s = time.time() - time.clock_gettime(CLOCK_BOOTTIME)
    lines: deque[str] = deque(maxlen=KERNEL_LINES)
    try:
        for _ in range(MAX_KERNEL_RECORDS):
            try:
                record = os.read(descriptor, 8192)
            except BlockingIOError:
                break  # end of the log
            except BrokenPipeError:
                continue  # overwritten while it was being read
            lines.append(_kernel_line(record, booted_s))
    except OSError as error:
        return list(lines), f"the kernel log is incomplete: {error.strerror}"
    finally:
        os.close(descriptor)
    return list(lines), "" if lines else "the kernel log is empty"


def notable(lines: list[str], since_s: float = 0.0, limit: int = 20) -> list[str]:
    """Return the latest lines about hardware, memory or devices since `since_s` (Unix time)."""
    since = time.strftime(_TIME, time.localtime(since_s))
    # A line that starts with a letter has no timestamp, so its age is unknown.
    return [line for line in lines if line[:1].isdigit() and line >= since and NOTABLE.search(line)][-limit:]


def _kernel_line(record: bytes, booted_s: float) -> str:
    head, _, text = record.decode("utf-8", "replace").partition(";")
    fields = head.split(",")
    message = text.splitlines()[0] if text else ""
    if len(fields) < 3 or not fields[2].isdecimal():
        return message
    when = time.strftime(_TIME, time.localtime(booted_s + int(fields[2]) / 1e6))
    return f"{when} {message}"


def _lines(path: str) -> list[str]:
    try:
        return Path(path).read_text().splitlines()
    except OSError:
        return []
