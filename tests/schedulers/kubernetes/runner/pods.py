"""The life cycle of one pod: start its containers, report its status, and stop it within its grace period."""

from __future__ import annotations

import contextlib
import copy
import math
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from tests.schedulers.kubernetes.api import Api, ApiError, Object, path_of
from tests.schedulers.kubernetes.runner.containers import Container, Sandbox, timestamp
from tests.schedulers.kubernetes.runner.network import GATEWAY, PodNetwork
from tests.schedulers.kubernetes.runner.volumes import Volumes

POLL_S = 0.1
RESYNC_S = 5.0
MIN_GRACE_S = 2.0  # the kubelet's minimum, also for `--force --grace-period=0`


def folder_of(cluster_folder: Path, pod: Object) -> Path:
    """Return the directory with a pod's logs, volumes and root file systems."""
    metadata = pod["metadata"]
    return cluster_folder / "pods" / metadata["namespace"] / f"{metadata['name']}.{metadata['uid'][:8]}"


class PodWorker:
    """Runs the cluster's `number`th pod."""

    def __init__(self, api: Api, cluster_folder: Path, pod: Object, number: int) -> None:
        pod, network, folder = copy.deepcopy(pod), PodNetwork(number), folder_of(cluster_folder, pod)
        pod["status"] |= {"podIP": network.address, "hostIP": GATEWAY}
        (folder / "etc").mkdir(parents=True)
        volumes = Volumes(api, pod, cluster_folder, folder)
        self._sandbox = Sandbox(api, pod, cluster_folder, folder, network, volumes)
        self.namespace = pod["metadata"]["namespace"]
        self._path = path_of("pods", self.namespace, pod["metadata"]["name"])
        self._deleted = threading.Event()
        self.removed = threading.Event()  # from the API
        self._kill_at_s = math.inf
        self._reported: Object = {}
        self._start_time = timestamp()

    def delete(self, grace_s: float) -> None:
        self._kill_at_s = min(self._kill_at_s, time.monotonic() + max(grace_s, MIN_GRACE_S))
        self._deleted.set()

    def write_hosts(self, records: list[str]) -> None:
        sandbox = self._sandbox
        names = [sandbox.hostname]
        if subdomain := sandbox.pod["spec"].get("subdomain"):
            names.insert(0, f"{sandbox.hostname}.{subdomain}.{self.namespace}.svc.cluster.local")
        lines = ["127.0.0.1 localhost", " ".join([sandbox.network.address, *names]), *records]
        draft = sandbox.folder / "etc" / "draft"
        draft.write_text("\n".join(lines) + "\n")
        draft.rename(draft.with_name("hosts"))

    def run(self) -> None:
        """Run the pod until it ends, and remove it from the API once it has been deleted."""
        sandbox, spec = self._sandbox, self._sandbox.pod["spec"]
        policy = spec["restartPolicy"]
        init_policy = "Never" if policy == "Never" else "OnFailure"
        self._init = [Container(sandbox, item, init_policy) for item in spec.get("initContainers", ())]
        self._main = [Container(sandbox, item, policy) for item in spec["containers"]]
        sandbox.network.create()
        phase = self._run_containers()
        sandbox.network.remove()
        sandbox.volumes.release()
        self._report(phase)
        (sandbox.folder / "stopped").touch()
        self._deleted.wait()
        uid = sandbox.pod["metadata"]["uid"]
        while not self.removed.is_set():  # like the kubelet, which repeats a request that met a conflict
            with self._unless_gone():
                sandbox.api.delete(self._path, gracePeriodSeconds=0, preconditions={"uid": uid})
            self.removed.wait(RESYNC_S)

    def _run_containers(self) -> str:
        """Return the pod's final phase. A deleted pod also succeeds if its containers exit with 0."""
        containers, stopping = [*self._init, *self._main], False
        while True:
            if self._deleted.is_set() and (not stopping or time.monotonic() > self._kill_at_s):
                for container in containers:
                    container.stop(force=stopping)
                stopping = True
            for container in [item for item in self._init if item.exit_code != 0][:1] or self._main:
                container.poll(stopping=stopping)
            ended = all(item.exit_code is not None for item in self._main)
            stopped = stopping and not any(item.running for item in containers)
            if ended or stopped or any(item.exit_code for item in self._init):
                return "Succeeded" if all(item.exit_code == 0 for item in containers) else "Failed"
            self._report("Running" if all(item.started for item in self._main) else "Pending")
            time.sleep(POLL_S)

    def _report(self, phase: str) -> None:
        ready, address = all(item.ready for item in self._main), self._sandbox.network.address
        conditions = {
            "Initialized": all(item.exit_code == 0 for item in self._init),
            "ContainersReady": ready,
            "Ready": ready,
        }
        status = {
            "phase": phase,
            "startTime": self._start_time,
            "hostIP": GATEWAY,
            "podIP": address,
            "podIPs": [{"ip": address}],
            "conditions": [{"type": name, "status": str(value)} for name, value in conditions.items()],
            "initContainerStatuses": [item.status() for item in self._init],
            "containerStatuses": [item.status() for item in self._main],
        }
        if status != self._reported:
            self._reported = copy.deepcopy(status)
            for condition in status["conditions"]:
                condition["lastTransitionTime"] = timestamp()
            with self._unless_gone():
                metadata = {"uid": self._sandbox.pod["metadata"]["uid"]}
                self._sandbox.api.patch(f"{self._path}/status", {"metadata": metadata, "status": status})

    @contextlib.contextmanager
    def _unless_gone(self) -> Iterator[None]:
        """Ignore the errors for a pod that was removed by force, or replaced by one with the same name."""
        try:
            yield
        except ApiError as error:
            if error.code not in (404, 409) and "metadata.uid" not in str(error):
                raise
