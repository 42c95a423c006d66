"""The tests' view of a Kubernetes cluster: a real control plane, and nodes played by the node runner."""

from __future__ import annotations

import builtins
import contextlib
import json
import os
import secrets
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import psutil

from tests.integration.jobs import SCRIPT
from tests.schedulers.kubernetes.api import Api, ApiError, Object, path_of
from tests.schedulers.kubernetes.control_plane import PROGRAMS
from tests.schedulers.kubernetes.runner.image import CHECKOUT, Image
from tests.schedulers.kubernetes.runner.nodes import ERRORS
from tests.schedulers.kubernetes.runner.pods import folder_of
from tests.support.namespaces import enter_network
from tests.support.needs import skip_or_fail
from tests.support.waiting import wait_until

T = TypeVar("T")
IMAGE = "example.test/train:1"  # runs as root by default, and has /workspace/train.py
SHARED = "/shared"  # where pods can read `Cluster.shared`
WAIT_S = 180.0
UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")


@contextlib.contextmanager
def running_control_plane(folder: Path) -> Iterator[psutil.Process]:
    """Run a control plane, and yield a process in its network namespace. Skips the test if that is impossible."""
    if missing := [
        name for name in (*PROGRAMS, "ip", "openssl", "unshare", "nsenter") if not shutil.which(name)
    ]:
        skip_or_fail(
            "kubernetes", f"the Kubernetes tests need {', '.join(missing)}: see tests/schedulers/README.md"
        )
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        skip_or_fail("kubernetes", "the Kubernetes tests need root, and network, mount and PID namespaces")
    command = [*UNSHARE, sys.executable, "-m", "tests.schedulers.kubernetes.control_plane", str(folder)]
    log = folder / "control-plane.log"
    with (
        log.open("w") as errors,
        subprocess.Popen(
            command, cwd=CHECKOUT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors
        ) as process,
    ):
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n", log.read_text()
        wrapper = folder / "bin" / "kubectl"
        wrapper.parent.mkdir()
        inside = shlex.join(["nsenter", f"--net=/proc/{process.pid}/ns/net", str(shutil.which("kubectl"))])
        wrapper.write_text(f'#!/bin/sh\nexec {inside} "$@"\n')
        wrapper.chmod(0o755)
        yield psutil.Process(process.pid)


class Cluster:
    """One test's namespace, which enforces the `restricted` Pod Security level. It starts without nodes.

    Attributes:
        shared: A directory that pods can read at SHARED. They share no other files with the test or each other.
    """

    def __init__(self, folder: Path, process: psutil.Process) -> None:
        self.folder, self._process = folder, process
        self.api = Api(folder)
        self.namespace = f"test-{secrets.token_hex(3)}"
        self.shared = folder / self.namespace / "shared"
        self.shared.mkdir(parents=True)
        self.shared.chmod(0o755)
        self._namespaces: builtins.list[str] = []
        self._nodes = 0
        self.add_namespace(self.namespace)
        self.add_image(IMAGE, files={"/workspace/train.py": str(SCRIPT)})

    # ---- setup ----

    def add_namespace(self, name: str, level: str = "restricted") -> None:
        """Create a namespace with a Pod Security level. It is deleted after the test."""
        metadata = {"name": name, "labels": {"pod-security.kubernetes.io/enforce": level}}
        self.api.create(path_of("namespaces"), {"metadata": metadata})
        self.adopt_namespace(name)
        self.wait_for(lambda: self.list("serviceaccounts", namespace=name), "the default service account")
        self.wait_for(lambda: self.list("configmaps", namespace=name), "the cluster's certificate")

    def adopt_namespace(self, name: str) -> None:
        """Delete a namespace after the test, and show its pods if the test fails."""
        self._namespaces.append(name)

    def add_nodes(
        self, count: int, *, gpus: int = 0, cpus: int = 8, labels: dict[str, str] | None = None
    ) -> builtins.list[str]:
        """Add ready nodes, named node0, node1, ..., and return their names. The GPUs exist only for the scheduler."""
        names = [f"node{self._nodes + number}" for number in range(count)]
        self._nodes += count
        capacity = {"cpu": str(cpus), "memory": "64Gi", "pods": "32", "nvidia.com/gpu": str(gpus)}
        for name in names:
            own = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", **(labels or {})}
            status = {"capacity": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
            self.api.create(path_of("nodes"), {"metadata": {"name": name, "labels": own}, "status": status})
        self.wait_for(
            lambda: not any(self.get("nodes", name)["spec"].get("taints") for name in names), "ready nodes"
        )
        return names

    def add_image(self, name: str, *, files: dict[str, str] | None = None, **settings: Any) -> None:
        """Make an image available to pods. See `Image` for the settings."""
        defaults = {"OMP_NUM_THREADS": "1", "KEEPSTEP_FINGERPRINT": "1", "KEEPSTEP_VERBOSE": "1"}
        variables = defaults | settings.pop("variables", {})
        files = {SHARED: str(self.shared), **(files or {})}
        Image(files=files, variables=variables, **settings).push(self.folder, name)

    # ---- commands ----

    def environment(self, user: str | None = None) -> dict[str, str]:
        """Return an environment in which `kubectl` uses this namespace, as the administrator or as `user`.

        A user has no permissions until a role is bound to the name.
        """
        config = json.loads((self.folder / "kubeconfig").read_text())
        config["contexts"][0]["context"]["namespace"] = self.namespace
        if user is not None:
            config["users"][0]["user"]["as"] = user
        path = self.folder / self.namespace / f"kubeconfig-{user or 'admin'}"
        if not path.exists():
            path.write_text(json.dumps(config))
        return {
            **{name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")},
            "KUBECONFIG": str(path),
            "KUBECACHEDIR": str(self.folder / "cache"),
            "PATH": f"{self.folder / 'bin'}{os.pathsep}{os.environ['PATH']}",
            "COLUMNS": "200",
        }

    def run(
        self, *command: str, stdin: str = "", user: str | None = None, inside: bool = False
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in `environment(user)`. With `inside`, it can reach the pods' addresses."""
        prefix = ("nsenter", f"--net=/proc/{self._process.pid}/ns/net") if inside else ()
        return subprocess.run(
            [*prefix, *command],
            env=self.environment(user),
            cwd=self.shared,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )

    def keepstep(self, *arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
        return self.run(sys.executable, "-m", "keepstep", *arguments, **options)

    def kubectl(self, *arguments: str, **options: Any) -> str:
        """Run kubectl, assert that it succeeds, and return its output."""
        done = self.run("kubectl", *arguments, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def inside(self, function: Callable[[], T]) -> T:
        """Call a function in a thread that can reach the pods' addresses."""
        with (
            open(f"/proc/{self._process.pid}/ns/net") as network,
            ThreadPoolExecutor(1, initializer=enter_network, initargs=(network.fileno(),)) as thread,
        ):
            return thread.submit(function).result()

    # ---- objects ----

    def create(self, resource: str, body: Object) -> Object:
        return self.api.create(self._path(resource), body)

    def get(self, resource: str, name: str) -> Object:
        return self.api.get(f"{self._path(resource)}/{name}")

    def list(self, resource: str, labels: str = "", *, namespace: str = "") -> builtins.list[Object]:
        """Return the objects of a resource, such as `pods`, that match a label selector."""
        path = path_of(resource, namespace) if namespace else self._path(resource)
        return builtins.list(self.api.get(path, labelSelector=labels)["items"])

    def _path(self, resource: str) -> str:
        cluster_wide = resource in ("nodes", "priorityclasses") or resource.startswith("cluster")
        return path_of(resource, "" if cluster_wide else self.namespace)

    # ---- pods ----

    def logs(self, pod: Object) -> str:
        """Return the output of a pod's containers, also after its deletion."""
        paths = sorted(folder_of(self.folder, pod).glob("*.log"))
        return "".join(path.read_text(errors="replace") for path in paths)

    def claim_folder(self, name: str) -> Path:
        """Return the directory that holds a persistent volume claim's files."""
        return self.folder / "claims" / self.get("persistentvolumeclaims", name)["metadata"]["uid"]

    def first_process(self, pod: Object) -> psutil.Process:
        """Return PID 1 of a running pod with one container."""
        folder = str(folder_of(self.folder, pod))
        for process in self._process.children()[0].children():
            with contextlib.suppress(psutil.NoSuchProcess):
                if any(word.startswith(folder) for word in process.cmdline()):
                    return process.children()[0]
        raise AssertionError(f"{pod['metadata']['name']} is not running")

    def execute(self, pod: Object, *command: str) -> str:
        """Run a command in a pod's container, like `kubectl exec`. Assert success and return the output."""
        [path] = folder_of(self.folder, pod).glob("*.json")
        config = json.loads(path.read_text())
        enter = ["nsenter", f"--target={self.first_process(pod).pid}", "--all", "--root", "--wd"]
        user = [f"--setuid={config['uid']}", f"--setgid={config['gid']}"]
        variables = [
            "/usr/bin/env",
            "-i",
            *(f"{name}={value}" for name, value in config["variables"].items()),
        ]
        done = self.run(*enter, *user, *variables, *command)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def wait_for(self, condition: Callable[[], T], what: str, timeout_s: float = WAIT_S) -> T:
        """Return the first true result of `condition`."""
        return wait_until(
            lambda: condition() or self._check(), timeout_s, what, poll_s=0.2, details=self.describe
        )

    def describe(self) -> str:
        """Return the pods, warnings and logs, for a failure message."""
        parts = []
        for namespace in self._namespaces:
            parts.append(self.run("kubectl", "get", "jobs,pods", "-o", "wide", "-n", namespace).stdout)
            for event in self.list("events", namespace=namespace):
                if event["type"] != "Normal":
                    parts.append(f"{event['involvedObject']['name']}: {event['message']}")
            for log in sorted((self.folder / "pods" / namespace).glob("*/*.log")):
                parts.append(f"--- {log.parent.name}\n{log.read_text(errors='replace')[-6000:]}")
        return "\n".join(parts)

    def close(self) -> None:
        """Stop all pods, and remove the nodes and namespaces."""
        for namespace in self._namespaces:
            self.api.delete(path_of("namespaces", "", namespace))  # from now on, no pod can be created
        try:
            self.wait_for(self._remove_pods, "the pods to stop")
            self._check()
        finally:
            self.api.delete(path_of("nodes"))
            (self.folder / ERRORS).unlink(missing_ok=True)

    def _remove_pods(self) -> bool:
        folders = []
        for namespace in self._namespaces:
            with contextlib.suppress(ApiError):  # the namespace controller deletes them too
                self.api.delete(path_of("pods", namespace), gracePeriodSeconds=0)
            folders += (self.folder / "pods" / namespace).glob("*")
        return all((folder / "stopped").exists() for folder in folders)

    def _check(self) -> None:
        errors = self.folder / ERRORS
        assert not errors.exists(), f"the node runner failed:\n{errors.read_text()}"
        assert self._process.status() != psutil.STATUS_ZOMBIE, (self.folder / "control-plane.log").read_text()
