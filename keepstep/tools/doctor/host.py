"""The checks that `keepstep doctor` runs on this machine.

They leave nothing behind: the few kilobytes written to shared memory and the run directory are removed
immediately. `pytorch.py` checks PyTorch, and `cluster.py` checks other nodes.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import platform
import select
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from keepstep import __version__
from keepstep.agent.workers import pidfd
from keepstep.agent.workers.cleanup import SHARED_MEMORY, socket_parents
from keepstep.agent.workers.limits import insufficient_file_limit
from keepstep.agent.workers.process import EXIT_POLL_S
from keepstep.core.open_files import needed_open_files
from keepstep.core.text import size
from keepstep.native.libraries import LIBRARIES, why_unusable
from keepstep.system.paths import exists
from keepstep.wire.memory.shared_memory import RECORD_SLOTS

Outcome = Literal["ok", "warning", "failed"]

YAMA = Path("/proc/sys/kernel/yama/ptrace_scope")
FULL_KERNEL = (5, 9)  # close_range for the liveness socket, and seccomp descriptors for the sandbox
MIN_PYTHON = (3, 11)
MIN_SEGMENT_BYTES = 256 << 10
SLOW_FSYNC_S, BAD_FSYNC_S = 0.05, 1.0
LOW_DISK_BYTES, MIN_DISK_BYTES = 2 << 30, 64 << 20
CAP_SYS_PTRACE = 19


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check. `fix` is the suggested fix, shown unless the outcome is "ok"."""

    name: str
    outcome: Outcome
    found: str
    fix: str = ""
    figures: Mapping[str, float] = field(default_factory=dict, hash=False)  # measurements, for --json


def versions() -> Iterator[Check]:
    """Check the Python and kernel versions."""
    have = sys.version_info[:2]
    yield Check(
        "python",
        "ok" if have >= MIN_PYTHON else "failed",
        f"Python {platform.python_version()}, Keepstep {__version__}",
        f"Keepstep needs Python {'.'.join(map(str, MIN_PYTHON))} or newer",
    )
    release = platform.release()
    numbers = tuple(int(part) for part in release.split("-")[0].split(".")[:2] if part.isdecimal())
    found = f"{platform.system()} {release}"
    if platform.system() != "Linux":
        yield Check("kernel", "failed", found, "Keepstep needs Linux")
        return
    fix = (
        f"before Linux {'.'.join(map(str, FULL_KERNEL))}, crashes are detected later, and the sandbox cannot "
        "redirect the files of programs that a script starts"
    )
    yield Check("kernel", "ok" if numbers >= FULL_KERNEL else "warning", found, fix)


def native_libraries() -> Iterator[Check]:
    """Check that this machine can load the C code that was compiled at installation."""
    for library in LIBRARIES:
        if library.is_turned_off():
            yield Check(library.name, "ok", f"turned off by {library.variable}={library.off_value}")
        elif reason := why_unusable(library):
            yield Check(library.name, "warning", reason, f"{library.loss}. {library.fix}")
        else:
            yield Check(library.name, "ok", f"{library.file_name} can be loaded")


def process_watching() -> Check:
    """Check whether a child's exit can be detected through a pidfd. Otherwise agents poll their workers."""
    try:
        with subprocess.Popen([sys.executable, "-S", "-c", ""]) as child:
            descriptor = pidfd.open_process(child.pid)
            try:
                seen = bool(select.select([descriptor], [], [], 10.0)[0])
            finally:
                os.close(descriptor)
    except OSError as error:
        found = (
            f"unavailable ({error.strerror}): workers are polled every {1000 * EXIT_POLL_S:.0f} ms instead"
        )
        fix = "jobs run; for immediate detection, use Linux 5.3 and a seccomp profile that allows pidfd_open"
        return Check("pidfd", "warning", found, fix)
    if not seen:
        fix = "refuse pidfd_open in the seccomp profile, so that workers are polled instead"
        return Check("pidfd", "failed", "a process exit was not detected within 10 s", fix)
    return Check("pidfd", "ok", "process exits are detected immediately")


def stacks() -> Check:
    """Check that py-spy, which gives the best stacks of hung workers, is installed and may attach."""
    if not exists(Path(sys.executable).with_name("py-spy")) and shutil.which("py-spy") is None:
        fix = "pip install py-spy: without it, a stuck native call shows only Python frames (faulthandler)"
        return Check("py-spy", "warning", "not installed", fix)
    try:
        scope = int(YAMA.read_text())
    except (OSError, ValueError):
        scope = 0
    if scope == 0 or (scope < 3 and _may_trace()):
        return Check("py-spy", "ok", f"installed, and can attach to workers (ptrace_scope {scope})")
    fix = f"sysctl kernel.yama.ptrace_scope=0, or give the agent CAP_SYS_PTRACE (it is {scope} now)"
    return Check(
        "py-spy",
        "warning",
        f"installed, but kernel.yama.ptrace_scope {scope} prevents it from attaching",
        fix,
    )


def _may_trace() -> bool:
    for line in Path("/proc/self/status").read_text(encoding="ascii", errors="replace").splitlines():
        if line.startswith("CapEff:"):
            return bool(int(line.split()[1], 16) >> CAP_SYS_PTRACE & 1)
    return False


def shared_memory(slots: int, record_bytes: int, folder: Path = SHARED_MEMORY) -> Check:
    """Check that shared memory is writable and large enough for the state records of all workers."""
    name = "shared memory"
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.truncate(mmap.PAGESIZE)
            with mmap.mmap(file.fileno(), mmap.PAGESIZE) as page:
                page[:8] = b"keepstep"
        about = os.statvfs(folder)
    except OSError as error:
        fix = f"{folder} must be writable by this user: mount a tmpfs there"
        return Check(name, "failed", f"{folder} cannot be written: {error.strerror}", fix)
    free, whole = about.f_bavail * about.f_frsize, about.f_blocks * about.f_frsize
    most, least = slots * RECORD_SLOTS * record_bytes, slots * MIN_SEGMENT_BYTES
    found = (
        f"{folder}: {size(free)} free of {size(whole)}, {slots} workers need {size(least)} to {size(most)}"
    )
    fix = (
        "use docker run --shm-size=2g, or in Kubernetes an emptyDir with medium Memory; data loader "
        "workers need it too"
    )
    if free < least:
        return Check(name, "failed", found, fix)
    return Check(name, "ok" if free >= most else "warning", found, fix)


def file_limit(ranks: int) -> Check:
    """Check the limit of open files, as a launch does."""
    needed = needed_open_files(ranks)
    if (hard := insufficient_file_limit(ranks)) is None:
        return Check("open files", "ok", f"the hard limit allows the {needed} that {ranks} ranks may need")
    fix = "raise the hard limit (ulimit -Hn), as with LimitNOFILE= for slurmd or the container runtime"
    return Check("open files", "failed", f"{hard} open files allowed, {ranks} ranks may need {needed}", fix)


def ports(wanted: list[int], *, asked: bool) -> Iterator[Check]:
    """Check that the controller or rendezvous ports are free, and that loopback works."""
    for port in wanted:
        for family, host in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):
            with socket.socket(family, socket.SOCK_STREAM) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                try:
                    sock.bind((host, port))
                except OSError as error:
                    if family == socket.AF_INET6 and is_address_unavailable(error):
                        continue  # no IPv6 here
                    outcome: Outcome = "failed" if asked else "warning"
                    fix = (
                        "choose another port (--rdzv-endpoint, --bind), or stop the process that uses it "
                        "(ss -ltnp)"
                    )
                    yield Check(f"port {port}", outcome, f"unavailable: {error.strerror}", fix)
                    break
        else:
            yield Check(f"port {port}", "ok", "free")
    yield _loopback()


def is_address_unavailable(error: OSError) -> bool:
    """Return whether binding failed because the address is unavailable, rather than in use."""
    return error.strerror is not None and "address" in error.strerror.lower() and "use" not in error.strerror


def _loopback() -> Check:
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.settimeout(5.0)
            with socket.create_connection(server.getsockname(), 5.0) as one, server.accept()[0] as other:
                one.sendall(b"k")
                other.settimeout(5.0)
                if other.recv(1) == b"k":
                    return Check("loopback", "ok", "a connection to 127.0.0.1 works")
    except OSError as error:
        return Check(
            "loopback", "failed", f"127.0.0.1 cannot be reached: {error}", "bring up the lo interface"
        )
    return Check("loopback", "failed", "127.0.0.1 returned wrong data", "bring up the lo interface")


def sockets(folder: Path | None = None) -> Check:
    """Check that Unix sockets, which connect workers to their agent, can be created in `folder`."""
    folder = folder or Path(socket_parents()[0])
    place = None
    try:
        place = Path(tempfile.mkdtemp(prefix="keepstep-doctor-", dir=folder))
        with socket.socket(socket.AF_UNIX) as sock:
            sock.bind(str(place / "agent.sock"))
    except OSError as error:
        fix = f"{folder} must be writable by this user, on a file system that supports sockets"
        return Check("unix socket", "failed", f"{folder}: {error.strerror or error}", fix)
    finally:
        if place is not None:
            shutil.rmtree(place, ignore_errors=True)
    return Check("unix socket", "ok", f"can be created under {folder}")


def run_directory(folder: Path) -> Iterator[Check]:
    """Check the run directory's permissions, free space and fsync latency, which delays every decision."""
    existing = folder.absolute()
    while not exists(existing) and existing != existing.parent:
        existing = existing.parent
    try:
        with tempfile.NamedTemporaryFile(prefix=".keepstep-doctor-", dir=existing) as file:
            took_s = [_fsync_s(file.fileno()) for _ in range(5)]
    except OSError as error:
        fix = "choose another --log-dir, or chown it to the user that runs the job"
        yield Check("run directory", "failed", f"{existing} cannot be written: {error.strerror}", fix)
        return
    about = os.statvfs(existing)
    free = about.f_bavail * about.f_frsize
    outcome: Outcome = "ok"
    if free < LOW_DISK_BYTES:
        outcome = "failed" if free < MIN_DISK_BYTES else "warning"
    yield Check(
        "disk", outcome, f"{existing}: {size(free)} free", "free up space for logs, reports and diagnostics"
    )
    middle_s = statistics.median(took_s)
    outcome = "ok"
    if middle_s > SLOW_FSYNC_S:
        outcome = "failed" if middle_s > BAD_FSYNC_S else "warning"
    fix = "each decision waits for the ledger's fsync: put --log-dir on a local disk"
    yield Check(
        "ledger's disk",
        outcome,
        f"fsync takes {1000 * middle_s:.1f} ms (slowest {1000 * max(took_s):.1f})",
        fix,
    )


def _fsync_s(descriptor: int) -> float:
    started_s = time.perf_counter()
    os.write(descriptor, bytes(4096))
    os.fsync(descriptor)
    return time.perf_counter() - started_s


def gpus(devices: Path = Path("/dev")) -> Iterator[Check]:
    """Check the GPUs through NVML, if there are any. Requires the optional nvidia-ml-py package."""
    names = [one for one in os.listdir(devices) if one.removeprefix("nvidia").isdecimal() and one != "nvidia"]
    if not names:
        yield Check("gpu", "ok", "no NVIDIA GPU here: gloo only")
        return
    try:
        import pynvml
    except ImportError:
        fix = "pip install nvidia-ml-py: without it, GPU health is not monitored"
        yield Check("gpu", "warning", f"{len(names)} GPUs, their state is unknown", fix)
        return
    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError as error:
        yield Check(
            "gpu", "failed", f"{len(names)} GPUs, but the driver is not responding: {error}", "nvidia-smi"
        )
        return
    with contextlib.closing(_Nvml(pynvml)) as nvml:
        yield from nvml.checks()


class _Nvml:
    """Checks every GPU through NVML."""

    def __init__(self, pynvml: object) -> None:
        self._nvml: Any = pynvml

    def close(self) -> None:
        self._nvml.nvmlShutdown()

    def checks(self) -> Iterator[Check]:
        nvml = self._nvml
        yield Check("gpu driver", "ok", f"{nvml.nvmlSystemGetDriverVersion()}")
        for index in range(nvml.nvmlDeviceGetCount()):
            try:
                yield self._device(index)
            except nvml.NVMLError as error:
                yield Check(
                    f"gpu {index}",
                    "failed",
                    f"cannot be read: {error}",
                    "reset it, or take it out of service",
                )

    def _device(self, index: int) -> Check:
        nvml = self._nvml
        handle = nvml.nvmlDeviceGetHandleByIndex(index)
        memory = nvml.nvmlDeviceGetMemoryInfo(handle)
        found = f"{nvml.nvmlDeviceGetName(handle)}, {size(memory.free)} of {size(memory.total)} free"
        name = f"gpu {index}"
        if self._row_remap(handle):
            return Check(
                name, "failed", f"{found}; a row remapping is pending or failed", "reset it before the job"
            )
        uncorrected = self._uncorrected(handle)
        if uncorrected:
            fix = "reset and monitor it: it has had uncorrected memory errors since the driver was loaded"
            return Check(name, "warning", f"{found}; {uncorrected} uncorrected ECC errors", fix)
        if memory.used > memory.total // 10:
            return Check(
                name, "warning", f"{found}; another process is using it", "find the process with nvidia-smi"
            )
        return Check(name, "ok", found)

    def _row_remap(self, handle: object) -> bool:
        nvml = self._nvml
        try:
            _, _, pending, failed = nvml.nvmlDeviceGetRemappedRows(handle)
        except nvml.NVMLError:
            return False  # older GPUs have no row remapping
        return bool(pending or failed)

    def _uncorrected(self, handle: object) -> int:
        nvml = self._nvml
        try:
            return int(
                nvml.nvmlDeviceGetTotalEccErrors(
                    handle, nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC
                )
            )
        except nvml.NVMLError:
            return 0  # no ECC, or switched off
