"""One container of a pod: its configuration, process, probes and status."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import httpx

from tests.schedulers.kubernetes.api import Api, ApiError, Object
from tests.schedulers.kubernetes.runner import ConfigError, UnsupportedError, container
from tests.schedulers.kubernetes.runner.environment import expand, variables_of
from tests.schedulers.kubernetes.runner.image import VARIABLES, Image
from tests.schedulers.kubernetes.runner.network import PodNetwork
from tests.schedulers.kubernetes.runner.volumes import Volumes

RETRY_S = 1.0  # the kubelet's back-off starts at 10 s
UNSUPPORTED = ("lifecycle", "restartPolicy", "volumeDevices")


def timestamp() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


@dataclass(frozen=True)
class Sandbox:
    """What the containers of a pod share."""

    api: Api
    pod: Object
    cluster_folder: Path
    folder: Path
    network: PodNetwork
    volumes: Volumes

    @property
    def hostname(self) -> str:
        return str(self.pod["spec"].get("hostname", self.pod["metadata"]["name"]))


class Container:
    """Runs a container, and restarts it as `restart_policy` says."""

    def __init__(self, sandbox: Sandbox, spec: Object, restart_policy: str) -> None:
        self._sandbox, self._spec, self._restart_policy = sandbox, spec, restart_policy
        self._log = sandbox.folder / f"{spec['name']}.log"
        self._process: subprocess.Popen[bytes] | None = None
        self._state: Object = {"waiting": {"reason": "ContainerCreating"}}
        self._last_state: Object = {}
        self._starts = 0
        self._next_try_s = 0.0
        self.ready = False
        self.exit_code: int | None = None  # set once it will not run again
        for key in UNSUPPORTED:
            if key in spec:
                raise UnsupportedError(f"the container field {key}")

    @property
    def running(self) -> bool:
        return self._process is not None

    @property
    def started(self) -> bool:
        return self._starts > 0

    def status(self) -> Object:
        return {
            "name": self._spec["name"],
            "image": self._spec["image"],
            "imageID": "",
            "ready": self.ready,
            "started": self.running,
            "restartCount": max(0, self._starts - 1),
            "state": self._state,
            "lastState": self._last_state,
        }

    def poll(self, *, stopping: bool) -> None:
        """Start the container if it is due, and update its state."""
        due = time.monotonic() >= self._next_try_s
        if self._process is None:
            if due and not stopping and self.exit_code is None:
                self._next_try_s = time.monotonic() + RETRY_S
                self._start()
        elif (code := self._process.poll()) is not None:
            self._exited(code if code >= 0 else 128 - code, stopping)
        elif due or not self.ready:
            self._next_try_s = time.monotonic() + RETRY_S
            self.ready = all(self._passes(self._spec.get(key)) for key in ("startupProbe", "readinessProbe"))

    def stop(self, *, force: bool) -> None:
        """Send SIGTERM, or with `force` SIGKILL, to the container's first process."""
        if self._process is not None:
            self._process.send_signal(signal.SIGUSR1 if force else signal.SIGTERM)

    def _start(self) -> None:
        image = Image.pull(self._sandbox.cluster_folder, self._spec["image"])
        if image is None:
            message = f'Back-off pulling image "{self._spec["image"]}"'
            self._state = {"waiting": {"reason": "ImagePullBackOff", "message": message}}
            return
        try:
            config = self._configure(image)
        except ConfigError as error:
            self._state = {"waiting": {"reason": "CreateContainerConfigError", "message": str(error)}}
            return
        except ApiError as error:  # for example, the pod or its service account has just been deleted
            self._state = {"waiting": {"reason": "ContainerCreating", "message": str(error)}}
            return
        path = self._sandbox.folder / f"{self._spec['name']}.json"
        path.write_text(json.dumps(config))
        with self._log.open("a") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", container.__file__, path],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._starts += 1
        self._state = {"running": {"startedAt": timestamp()}}

    def _configure(self, image: Image) -> Object:
        sandbox, spec = self._sandbox, self._spec
        security = sandbox.pod["spec"].get("securityContext", {}) | spec.get("securityContext", {})
        uid = security.get("runAsUser", image.uid)
        if uid == 0 and security.get("runAsNonRoot"):
            raise ConfigError("container has runAsNonRoot and image will run as root")
        variables = variables_of(sandbox.api, sandbox.pod, spec)
        command, arguments = (
            [expand(word, variables) for word in spec.get(key, ())] for key in ("command", "args")
        )
        volumes = sandbox.volumes.mounts(spec)
        root = sandbox.folder / f"{spec['name']}-{self._starts}"  # a restart discards the container's files
        files = image.unpack(root) | {"/etc/pod": str(sandbox.folder / "etc")}
        message = sandbox.folder / f"{spec['name']}.message"
        message.write_text("")
        message.chmod(0o666)
        volumes[spec["terminationMessagePath"]] = (str(message), False)
        defaults = {"HOSTNAME": sandbox.hostname, "HOME": image.home_of(uid)}
        return {
            "command": command + arguments if command else image.entrypoint + (arguments or image.command),
            "variables": defaults | VARIABLES | image.variables | variables,
            "workdir": spec.get("workingDir", image.workdir),
            "hostname": sandbox.hostname,
            "network": str(sandbox.network.path),
            "pause": sandbox.pod["spec"].get("shareProcessNamespace", False),
            "root": str(root),
            "read_only": security.get("readOnlyRootFilesystem", False),
            "mounts": {target: (source, True) for target, source in files.items()} | volumes,
            "uid": uid,
            "gid": security.get("runAsGroup", uid if uid == image.uid else 0),
            "groups": [
                *security.get("supplementalGroups", ()),
                *([security["fsGroup"]] if "fsGroup" in security else []),
            ],
        }

    def _exited(self, code: int, stopping: bool) -> None:
        message = (self._sandbox.folder / f"{self._spec['name']}.message").read_text(errors="replace")
        if code and not message and self._spec["terminationMessagePolicy"] == "FallbackToLogsOnError":
            message = self._log.read_text(errors="replace")[-2048:]
        ended = {
            "exitCode": code,
            "reason": "Error" if code else "Completed",
            "message": message,
            "startedAt": self._state["running"]["startedAt"],
            "finishedAt": timestamp(),
        }
        self._process, self.ready, self._state = None, False, {"terminated": ended}
        if stopping or self._restart_policy == "Never" or (self._restart_policy == "OnFailure" and code == 0):
            self.exit_code = code
        else:
            self._last_state, self._state = self._state, {"waiting": {"reason": "CrashLoopBackOff"}}
            self._next_try_s = time.monotonic() + RETRY_S

    def _passes(self, probe: Object | None) -> bool:
        if probe is None:
            return True
        if (action := probe.get("httpGet") or probe.get("tcpSocket")) is None:
            raise UnsupportedError(f"the probe {probe}")
        ports = {port.get("name"): port["containerPort"] for port in self._spec.get("ports", ())}
        address, port = self._sandbox.network.address, ports.get(action["port"], action["port"])
        try:
            if "httpGet" in probe:
                url = f"{action['scheme'].lower()}://{address}:{port}{action['path']}"
                return httpx.get(url, verify=False, trust_env=False).status_code < 400
            socket.create_connection((address, port), timeout=5).close()
            return True
        except (OSError, httpx.TransportError):
            return False
