"""Run etcd, the API server, the scheduler, the controller manager and the node runner until stdin closes.

`python -m tests.schedulers.kubernetes.control_plane FOLDER` must be the first process of new network, mount
and PID namespaces. Nothing can then reach the host's network, and its exit removes every process and mount.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import httpx

from tests.schedulers.kubernetes.api import Api, ApiError, path_of
from tests.schedulers.kubernetes.runner.network import API_PORT, GATEWAY, create_bridge
from tests.schedulers.kubernetes.runner.nodes import NodeRunner
from tests.support.waiting import wait_until

PROGRAMS = ("etcd", "kube-apiserver", "kube-scheduler", "kube-controller-manager", "kubectl")
START_S = 240.0
CONTROLLERS = (
    *("job", "deployment", "replicaset", "statefulset", "daemonset", "ttl-after-finished"),
    *("serviceaccount", "root-ca-cert-publisher", "clusterrole-aggregation", "resourcequota"),
    *("disruption", "garbagecollector", "podgc", "namespace", "nodelifecycle", "taint-eviction-controller"),
    *("endpointslice", "persistentvolume-binder", "pvc-protection", "pv-protection"),
)


class ControlPlane:
    """Starts the Kubernetes programs, which keep their files and logs in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.api = Api(folder)

    def start(self) -> None:
        self._write_credentials()
        (self._folder / "etcd").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "etcd", self._folder / "etcd"], check=True)  # no fsync
        self._start("etcd", "--data-dir=etcd/data", "--listen-client-urls=http://127.0.0.1:2379",
                    "--advertise-client-urls=http://127.0.0.1:2379", "--listen-peer-urls=http://127.0.0.1:2380",
                    "--initial-advertise-peer-urls=http://127.0.0.1:2380",
                    "--initial-cluster=default=http://127.0.0.1:2380")  # fmt: skip
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--watch-cache=false",  # the cache needs progress notifications, which etcd 3.4.16 lacks
            "--feature-gates=WatchList=false",
            "--cert-dir=certs",
            f"--bind-address={GATEWAY}",
            f"--advertise-address={GATEWAY}",
            f"--secure-port={API_PORT}",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--allow-privileged",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
        )
        self._wait_for(lambda: (self._folder / "certs" / "apiserver.key").stat())  # written after the .crt
        self._start("kubectl", "--kubeconfig=kubeconfig", "proxy", "--unix-socket=api.sock")
        self._wait_for(self._ready)
        client = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        self._start("kube-scheduler", *client)
        self._start(
            "kube-controller-manager",
            *client,
            f"--controllers={','.join(CONTROLLERS)}",
            "--root-ca-file=certs/apiserver.crt",
            "--flex-volume-plugin-dir=plugins",
            "--node-monitor-grace-period=24h",  # the nodes send no heartbeats
            "--node-monitor-period=1s",
            "--pvclaimbinder-sync-period=1s",
        )
        self._wait_for(lambda: self.api.get(path_of("serviceaccounts", "default", "default")))

    def check(self) -> None:
        """Raise if a program has exited."""
        for name, process in self._processes.items():
            if process.poll() is not None:
                log = (self._folder / f"{name}.log").read_text(errors="replace")
                raise RuntimeError(f"{name} exited with {process.returncode}\n{log[-3000:]}")

    def _write_credentials(self) -> None:
        token = secrets.token_hex(16)
        (self._folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        key = ["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", "accounts.key"]
        subprocess.run(key, cwd=self._folder, check=True)
        server = {
            "server": f"https://{GATEWAY}:{API_PORT}",
            "certificate-authority": str(self._folder / "certs" / "apiserver.crt"),
        }
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self._folder / "kubeconfig").write_text(json.dumps(config))

    def _start(self, program: str, *arguments: str) -> None:
        with (self._folder / f"{program}.log").open("w") as log:
            self._processes[program] = subprocess.Popen(
                [program, *arguments],
                cwd=self._folder,
                env={"PATH": os.environ["PATH"], "HOME": str(self._folder), "GOGC": "300"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _ready(self) -> None:
        with contextlib.suppress(json.JSONDecodeError):  # the answer is plain text
            self.api.get("/readyz")

    def _wait_for(self, probe: Callable[[], object]) -> None:
        def answers() -> bool:
            self.check()
            probe()
            return True

        wait_until(
            answers,
            START_S,
            "the control plane",
            poll_s=0.2,
            ignoring=(OSError, ApiError, httpx.TransportError),
        )


def main(folder: Path) -> None:
    assert os.getpid() == 1, "start this with `unshare --net --mount --pid --fork --mount-proc`"
    os.umask(0o022)
    create_bridge()
    plane = ControlPlane(folder)
    plane.start()
    NodeRunner(plane.api, folder).start()
    print("ready", flush=True)
    stdin = threading.Thread(target=sys.stdin.read, daemon=True)
    stdin.start()
    while stdin.is_alive():
        plane.check()
        stdin.join(1)
    os._exit(0)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
