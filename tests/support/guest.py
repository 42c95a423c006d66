"""Run a command under User-Mode Linux, a kernel in an ordinary process, which a test may configure and exhaust.

The guest has one CPU and no network but its own loopback. It sees this machine's files, and can write only to /run
and /dev/shm, which are in its memory.
"""

from __future__ import annotations

import compileall
import contextlib
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]
INSTALLED = ROOT / "build" / "guest-kernel"  # by .ci/guest-kernel
KERNEL = INSTALLED / "usr" / "bin" / "linux.uml"
LIBRARIES = INSTALLED / "usr" / "lib" / "x86_64-linux-gnu"
PROGRAMS = INSTALLED / "programs"  # kmod and the NFS utilities
MEMORY_MIB = 5632
# Each scattered page of a guest's process is a mapping of the host's, and importing PyTorch's CUDA build takes 60,000.
# Beyond the host's limit, the process crashes or spins.
MIN_MAP_COUNT = 1 << 20
SUCCESS = "the guest's command has succeeded"

_INIT = """#!/bin/sh
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/run TMPDIR=/run PYTHONPATH={root}
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t tmpfs run /run
mkdir /dev/shm
mount -t tmpfs shm /dev/shm
ip link set lo up
hostname localhost
cd {root} && {command} && echo "{success}"
{python} -c 'import ctypes; ctypes.CDLL(None).reboot(0x4321FEDC)'  # power off
"""


def is_inside() -> bool:
    """Return whether this process runs in a guest."""
    return "User Mode Linux" in Path("/proc/cpuinfo").read_text()


def run_in_guest(folder: Path, command: Sequence[str], timeout_s: float) -> None:
    """Run `command` as the guest's root in the project's directory, and assert that it succeeds."""
    map_count = int(Path("/proc/sys/vm/max_map_count").read_text())
    assert map_count >= MIN_MAP_COUNT, f"the guest needs: sysctl -w vm.max_map_count={MIN_MAP_COUNT}"
    compileall.compile_dir(ROOT / "keepstep", quiet=1)  # each process of the guest would compile it again
    init = folder / "init"
    init.write_text(
        _INIT.format(
            root=shlex.quote(str(ROOT)),
            command=shlex.join(command),
            success=SUCCESS,
            python=shlex.quote(sys.executable),
        )
    )
    init.chmod(0o755)
    console = folder / "console.txt"
    with console.open("wb") as output, tempfile.TemporaryDirectory() as sockets:
        # fmt: off
        boot = [
            KERNEL, f"mem={MEMORY_MIB}M", "seccomp=on", "rootfstype=hostfs", "ro", f"init={init}",
            f"uml_dir={sockets}", "con=null", "con0=null,fd:1", "quiet",
        ]
        # fmt: on
        with subprocess.Popen(
            boot,
            stdin=subprocess.DEVNULL,
            cwd=folder,
            env={"LD_LIBRARY_PATH": str(LIBRARIES)},
            stdout=output,
            stderr=output,
            start_new_session=True,
        ) as kernel:
            try:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    kernel.wait(timeout_s)
            finally:
                if kernel.poll() is None:
                    os.killpg(kernel.pid, signal.SIGKILL)
    text = console.read_text(errors="replace")
    assert SUCCESS in text, text
