"""Watch the API for bound pods, endpoints and volume claims, on behalf of all nodes."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable
from pathlib import Path

from tests.schedulers.kubernetes.api import Api, Object, path_of
from tests.schedulers.kubernetes.runner.network import service_records
from tests.schedulers.kubernetes.runner.pods import PodWorker
from tests.schedulers.kubernetes.runner.volumes import STORAGE_CLASS, provision

ERRORS = "runner-errors.txt"


class NodeRunner:
    """Starts a thread for each bound pod. Its own errors go to the file ERRORS, which fails the test."""

    def __init__(self, api: Api, folder: Path) -> None:
        self._api, self._folder = api, folder
        self._lock = threading.Lock()
        self._workers: dict[str, PodWorker] = {}  # by UID
        self._slices: dict[str, Object] = {}
        self._pods_started = 0

    def start(self) -> None:
        self._api.create(path_of("storageclasses"), STORAGE_CLASS)
        self._follow("pods", self._on_pod)
        self._follow("endpointslices", self._on_slice)
        self._follow("persistentvolumeclaims", lambda _, claim: provision(self._api, self._folder, claim))

    def _follow(self, resource: str, handle: Callable[[str, Object], None]) -> None:
        def watch() -> None:
            for event, item in self._api.watch(resource):
                with self._lock:
                    handle(event, item)

        self._spawn(watch)

    def _spawn(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception:
                with (self._folder / ERRORS).open("a") as errors:
                    errors.write(traceback.format_exc())

        threading.Thread(target=run, daemon=True).start()

    def _on_pod(self, event: str, pod: Object) -> None:
        metadata = pod["metadata"]
        if "nodeName" not in pod["spec"]:
            return
        if (worker := self._workers.get(metadata["uid"])) is None:
            self._pods_started += 1
            worker = PodWorker(self._api, self._folder, pod, self._pods_started)
            self._workers[metadata["uid"]] = worker
            worker.write_hosts(service_records(self._slices.values(), worker.namespace))
            self._spawn(worker.run)
        if event == "DELETED":
            worker.removed.set()
            self._workers.pop(metadata["uid"]).delete(0)
        elif "deletionTimestamp" in metadata:
            worker.delete(metadata["deletionGracePeriodSeconds"])

    def _on_slice(self, event: str, item: Object) -> None:
        self._slices[item["metadata"]["uid"]] = item
        if event == "DELETED":
            del self._slices[item["metadata"]["uid"]]
        for worker in self._workers.values():
            worker.write_hosts(service_records(self._slices.values(), worker.namespace))
