"""An NFS server and its clients. This reconfigures the kernel, so it runs only in the guest of tests/support/guest.py.

Each client has its own network, host name, processes and temporary files. The kernel keeps NFS state for each
network namespace, so the clients also have their own caches, leases and locks.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import psutil

from tests.support import guest
from tests.support.users import as_user

EXPORT = Path("/run/export")  # the server's disk
SHARED = Path("/run/shared")  # where each client mounts it
LOCAL = Path("/run/local")  # each client's own disk
_NETWORK = "10.0.0"
_SERVER = f"{_NETWORK}.1"
_TIMEOUT_S = 120
_MODULES = "bridge veth loop nfsd nfsv3 nfsv4"

# The export has the default options, which squash root. The server's grace period would only delay the start.
_START_SERVER = f"""
ln -s "$(command -v kmod)" /run/modprobe
mkdir -p /run/kernel/lib /run/kernel/usr/lib
for folder in lib usr/lib; do ln -s "$1/usr/lib/uml/modules" /run/kernel/$folder; done
/run/modprobe --dirname /run/kernel --all {_MODULES}
for name in hosts passwd; do cp /etc/$name /run/$name; mount --bind /run/$name /etc/$name; done
echo _rpc:x:199:65534::/run/rpcbind:/bin/false >>/etc/passwd
ip link add switch type bridge
ip address add {_SERVER}/24 dev switch
ip link set switch up
mkdir {EXPORT} {SHARED} {LOCAL} /run/rpcbind
mke2fs -q -t ext4 /run/disk 512M
mount -o loop /run/disk {EXPORT}
mount -t tmpfs state /var/lib
mkdir /var/lib/nfs
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
mount -t nfsd nfsd /proc/fs/nfsd
rpcbind
exportfs -i -o rw,fsid=0,no_subtree_check {_NETWORK}.0/24:{EXPORT}
rpc.mountd
rpc.nfsd --grace-time 10 8
"""
_START_CLIENT = f"""
hostname "$1"
ip link set lo up
ip address add "$2/24" dev eth0
ip link set eth0 up
umount {EXPORT}
mount -t tmpfs local {LOCAL}
mount -t tmpfs shm /dev/shm
mount.nfs "{_SERVER}:$3" {SHARED} -o "$4"
echo ready
sleep infinity &
wait
"""


def start_server() -> None:
    _shell(_START_SERVER, str(guest.INSTALLED))


class ClientMachine:
    """A machine that has mounted the export at SHARED. `number` is from 2 to 254."""

    def __init__(self, name: str, number: int, mount_options: str) -> None:
        self.name = name
        self.address = f"{_NETWORK}.{number}"
        _shell(
            f"""
            echo {self.address} {name} >>/etc/hosts
            ip netns add {name}
            ip link add to-{name} type veth peer name eth0 netns {name}
            ip link set to-{name} master switch up
            """
        )
        remote_path = str(EXPORT) if "vers=3" in mount_options else "/"
        # fmt: off
        boot = [
            "ip", "netns", "exec", name, "unshare", "--uts", "--ipc", "--pid", "--fork", "--mount-proc",
            "sh", "-ec", _START_CLIENT, "sh", name, self.address, remote_path, mount_options,
        ]
        # fmt: on
        self._unshare = subprocess.Popen(boot, stdout=subprocess.PIPE, env=_with_programs())
        assert self._unshare.stdout.readline() == b"ready\n", f"{name} has not started"
        [self._init] = psutil.Process(self._unshare.pid).children()

    def command(self, words: Sequence[str]) -> list[str]:
        """Return a command whose only child runs `words` on this machine, in SHARED and as an ordinary user."""
        variables = [f"HOME={SHARED}", f"TMPDIR={LOCAL}", "USER=user"]
        inner = as_user([shutil.which("env"), f"--chdir={SHARED}", *variables, *words])
        return ["nsenter", f"--target={self._init.pid}", "--all", *inner]

    def lose_power(self) -> None:
        """End all processes. Neither their peers nor the server hear of it, and cached writes are lost."""
        _shell(f"ip link set to-{self.name} nomaster")
        self._init.kill()


def _shell(script: str, *arguments: str) -> None:
    assert guest.is_inside(), "this would reconfigure a real machine"
    subprocess.run(
        ["sh", "-ec", script, "sh", *arguments], env=_with_programs(), check=True, timeout=_TIMEOUT_S
    )


def _with_programs() -> dict[str, str]:
    folders = [str(guest.PROGRAMS / name) for name in ("usr/sbin", "usr/bin", "sbin", "bin")]
    libraries = [str(guest.PROGRAMS / name / "x86_64-linux-gnu") for name in ("usr/lib", "lib")]
    return {"PATH": ":".join([*folders, os.environ["PATH"]]), "LD_LIBRARY_PATH": ":".join(libraries)}
