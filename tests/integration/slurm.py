"""A temporary Slurm cluster on this machine: munge, slurmctld and six slurmd nodes.

It is the Slurm on PATH: the installed one, or the one that .ci/newer-slurm has unpacked.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.waiting import wait_until

NODES = 6
GPUS = 2  # per node; Slurm allocates them, but they are only files
GPU_TYPE = "h100"
START_LIMIT_S = 90.0
COMMANDS = ("munged", "slurmctld", "slurmd", "sbatch", "srun", "squeue", "scontrol", "sinfo", "scancel")

CONFIG = """
ClusterName=lab
SlurmctldHost=localhost(127.0.0.1)
SlurmctldPort={port}
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket
CredType=cred/munge
SlurmUser=root
SlurmdUser=root
StateSaveLocation={folder}/state
SlurmdSpoolDir={spool}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd.%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SwitchType=switch/none
MpiDefault=none
ReturnToService=2
KillWait={kill_wait_s}
SchedulerType=sched/builtin
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
AccountingStorageType=accounting_storage/none
JobAcctGatherType=jobacct_gather/none
JobRequeue=1
GresTypes=gpu
NodeName=n[1-{nodes}] NodeHostname=localhost NodeAddr=127.0.0.1 Port=[{first}-{last}] CPUs=2 RealMemory=500 Gres=gpu:{gpu_type}:{gpus} Features=fast,large State=UNKNOWN
PartitionName=train Nodes=n[1-{nodes}] Default=YES MaxTime=INFINITE State=UP PriorityTier=100
PartitionName=scav Nodes=n[1-{nodes}] MaxTime=INFINITE State=UP PriorityTier=1
"""


def missing() -> str:
    """Return why Slurm cannot be started here, or an empty string if it can."""
    absent = [name for name in COMMANDS if shutil.which(name) is None]
    if absent:
        return f"missing {', '.join(absent)} (Debian: slurmctld slurmd slurm-client munge)"
    return "" if os.geteuid() == 0 else "starting Slurm requires root"


def unpacked_slurm() -> Path | None:
    """Return the directory of the Slurm on PATH if it is unpacked, in which case its built-in paths are wrong."""
    top = Path(shutil.which("slurmd") or "/usr/sbin/slurmd").parents[1]
    return top if (top / "plugins").is_dir() else None


def slurmd_command(node: str, *options: str) -> list[str]:
    if top := unpacked_slurm():
        options += ("-d", str(top / "bin" / "slurmstepd"))
    return ["slurmd", "-D", *options, "-N", node]


@dataclass(frozen=True)
class Slurm:
    """A running cluster. Slurm commands need its `environment`.

    Attributes:
        daemons: By name: "munged", "slurmctld", and the node names "n1" to "n6".
    """

    folder: Path
    daemons: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    @property
    def environment(self) -> dict[str, str]:
        return {**os.environ, "SLURM_CONF": str(self.folder / "slurm.conf")}

    def run(self, *command: str) -> str:
        done = subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=20, check=False
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout.strip()

    def state(self, job: str) -> str:
        return self.run("squeue", "--noheader", "--jobs", job, "--format", "%T %r")


def _reserve_ports(lock: socket.socket) -> int:
    """Return the first port of a free range, which no other cluster takes while `lock` is open."""
    for first in range(17100, 19000, 20):
        with contextlib.ExitStack() as held:
            try:
                for port in range(first, first + NODES + 1):
                    one = held.enter_context(socket.socket())
                    one.bind(("127.0.0.1", port))
                lock.bind(f"\0keepstep-test-slurm-{first}")
            except OSError:
                continue
            return first
    raise RuntimeError("no free ports")


@contextlib.contextmanager
def slurm(folder: Path, extra: str = "", *, kill_wait_s: int = 2, topology: str = "") -> Iterator[Slurm]:
    """Yield a cluster with all nodes idle. Cancel its jobs and stop its daemons on exit.

    Args:
        extra: Further lines of slurm.conf.
        kill_wait_s: The time between SIGTERM and SIGKILL when a job ends.
        topology: The text of topology.conf.
    """
    folder.mkdir(parents=True)
    folder.chmod(0o755)
    lock = socket.socket(socket.AF_UNIX)
    first = _reserve_ports(lock)
    # Job steps have their sockets there, whose paths are limited to 108 bytes.
    spool = tempfile.mkdtemp(prefix="slurm-")
    text = CONFIG.format(
        spool=spool,
        folder=folder,
        port=first,
        first=first + 1,
        last=first + NODES,
        nodes=NODES,
        gpus=GPUS,
        gpu_type=GPU_TYPE,
        kill_wait_s=kill_wait_s,
    )
    if top := unpacked_slurm():
        text += f"PluginDir={top}/plugins\n"
        (folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
    (folder / "slurm.conf").write_text(f"{text}{extra}\n")
    for number in range(GPUS):
        (folder / f"gpu{number}").symlink_to(("/dev/null", "/dev/zero")[number])
    (folder / "gres.conf").write_text(f"Name=gpu Type={GPU_TYPE} File={folder}/gpu[0-{GPUS - 1}]\n")
    if topology:
        (folder / "topology.conf").write_text(topology)
    (folder / "state").mkdir()
    key = folder / "munge.key"
    key.write_bytes(os.urandom(1024))
    key.chmod(0o400)
    cluster = Slurm(folder)
    daemons = [
        ["munged", "--foreground", "--force", f"--key-file={key}", f"--socket={folder}/munge.socket",
         f"--pid-file={folder}/munged.pid", f"--log-file={folder}/munged.log", f"--seed-file={folder}/munged.seed"],
        ["slurmctld", "-D", "-c"],
        *(slurmd_command(f"n{number}") for number in range(1, NODES + 1)),
    ]  # fmt: skip
    try:
        with (folder / "daemons.out").open("w") as out:
            for command in daemons:
                cluster.daemons[command[-1] if command[0] == "slurmd" else command[0]] = subprocess.Popen(
                    command,
                    env=cluster.environment,
                    stdin=subprocess.DEVNULL,
                    stdout=out,
                    stderr=out,
                    start_new_session=True,
                )
                if command[0] == "munged":
                    wait_until(
                        lambda: (folder / "munge.socket").exists(), START_LIMIT_S, "munged", poll_s=0.05
                    )
        wait_until(lambda: _all_idle(cluster), START_LIMIT_S, "all nodes to be idle", poll_s=0.05)
        yield cluster
    finally:
        with contextlib.suppress(AssertionError, subprocess.TimeoutExpired):
            cluster.run("scancel", "--full", "--user", "root")
            wait_until(
                lambda: not cluster.run("squeue", "--noheader"), START_LIMIT_S, "all jobs to end", poll_s=0.05
            )
        running = list(cluster.daemons.values())
        for daemon in reversed(running):
            daemon.send_signal(signal.SIGTERM)
        for daemon in running:
            with contextlib.suppress(subprocess.TimeoutExpired):
                daemon.wait(5)
            daemon.kill()
            daemon.wait()
        shutil.rmtree(spool, ignore_errors=True)
        lock.close()


def _all_idle(cluster: Slurm) -> bool:
    done = subprocess.run(
        ["sinfo", "--noheader", "--partition", "train", "--format", "%t %D"],
        env=cluster.environment, capture_output=True, text=True, timeout=20, check=False,
    )  # fmt: skip
    return done.stdout.split() == ["idle", str(NODES)]
