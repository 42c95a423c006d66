"""A job from `keepstep submit kubernetes`, which trains slowly until the test lets it finish."""

from __future__ import annotations

import base64
import contextlib
import subprocess
import threading
from collections.abc import Callable, Iterator
from typing import Any

from keepstep.client.job import RemoteJob, RequestFailed, get_json, request
from keepstep.client.step_reports import compare
from keepstep.ledger.rundir import Address
from tests.integration.jobs import FinishedJob
from tests.integration.nodes import permit
from tests.schedulers.kubernetes.api import Object
from tests.schedulers.kubernetes.cluster import IMAGE, SHARED, Cluster
from tests.support.step_reports import merge, read_reports

NAME, RANKS = "train", 2
TEST_TIMEOUT_S = 720
STEP_S = 2.0
STEPS = 384  # a test times out before it has permitted so many
ARGUMENTS = ("--depth", "1", "--norm", "--epochs", "99", "--until", str(STEPS))


class Training:
    """A submitted job with one rank in each of two pods."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._released = threading.Event()
        self._lock = threading.Lock()
        self._permitted = 0

    def permit(self, steps: int) -> None:
        """Let the ranks run this many more steps."""
        with self._lock:
            self._permitted += steps
            permit(self._cluster.shared, self._permitted)

    def pace(self) -> None:
        """Permit one step per STEP_S, which recoveries and migrations need, until `release` is called."""
        while not self._released.wait(STEP_S):
            self.permit(1)
        self.permit(STEPS)

    def release(self) -> None:
        self._released.set()

    # ---- Kubernetes ----

    def pods(self, component: str) -> list[Object]:
        """Return the running pods of the component `controller` or `node`."""
        labels = f"app.kubernetes.io/instance={NAME},app.kubernetes.io/component={component}"
        return [pod for pod in self._cluster.list("pods", labels) if pod["status"]["phase"] == "Running"]

    def pod_on(self, node: str) -> Object:
        """Return the agent's pod on a node, or {}."""
        return next((pod for pod in self.pods("node") if pod["spec"]["nodeName"] == node), {})

    def destroy(self, pod: Object) -> None:
        """Kill all of a pod's processes without notice, and delete it."""
        self._cluster.first_process(pod).kill()
        self._cluster.kubectl("delete", "pod", pod["metadata"]["name"], "--ignore-not-found")

    def drain(self, node: str) -> None:
        """Run `kubectl drain`, which returns once the node's pods have been removed."""
        cluster = self._cluster
        command = ["kubectl", "drain", node, "--delete-emptydir-data"]
        with subprocess.Popen(command, env=cluster.environment()) as kubectl:
            try:
                cluster.wait_for(lambda: kubectl.poll() is not None, f"the drain of {node}")
            finally:
                kubectl.kill()
        assert kubectl.returncode == 0

    def controller_node(self) -> str:
        [pod] = self.pods("controller")
        return str(pod["spec"]["nodeName"])

    def result(self) -> str:
        """Return `Complete` or `Failed` once a Job has ended."""
        conditions = self._cluster.get("jobs", NAME)["status"].get("conditions", ())
        return next((item["type"] for item in conditions if item["type"] in ("Complete", "Failed")), "")

    # ---- Keepstep ----

    def _address(self) -> Address:
        if not (pods := self.pods("controller")):
            raise RequestFailed("no controller is running")
        token = base64.b64decode(self._cluster.get("secrets", NAME)["data"]["token"]).decode().strip()
        return Address(url=f"http://{pods[0]['status']['podIP']}:29400", token=token, pid=0, job=NAME)

    def post(self, path: str, **body: Any) -> None:
        self._cluster.inside(lambda: request(RemoteJob(self._address()), path, body))

    def wait_for(self, condition: Callable[[Object], object], what: str) -> Object:
        """Return the controller's status once it meets `condition`."""

        def met() -> Object:
            assert not self.result(), f"the job ended before {what}\n{self._cluster.describe()}"
            try:
                status = self._cluster.inside(lambda: get_json(self._address(), "/api/status"))
            except RequestFailed:  # the controller's pod is being replaced
                return {}
            return status if condition(status) else {}

        return self._cluster.wait_for(met, what)

    def wait_for_training(self, *, spares: int, avoiding: str = "") -> Object:
        """Wait until all ranks run, none on the node `avoiding`, the spares are ready, and two steps have passed."""

        def settled(status: Object) -> bool:
            nodes = rank_nodes(status)
            ready = status["state"] == "running" and len(nodes) == RANKS and avoiding not in nodes
            return ready and len(spare_nodes(status)) >= spares

        step = self.wait_for(settled, f"training with {spares} spares")["step"] or 0
        self.permit(2)
        return self.wait_for(lambda status: settled(status) and status["step"] >= step + 2, "two more steps")

    def assert_finishes_like(self, baseline: FinishedJob) -> list[Object]:
        """Let the job finish. Assert that it completes, bit-identical and without lost steps; return its incidents."""
        cluster = self._cluster
        self.release()
        assert cluster.wait_for(self.result, "the end of the job") == "Complete", cluster.describe()
        cluster.wait_for(lambda: not self.pods("node"), "the agents to exit")
        run_dir = cluster.claim_folder(NAME) / "run"
        folders = (cluster.folder / "pods" / cluster.namespace).glob("*/volumes/**/reports")
        comparison = compare(baseline.reports, merge(read_reports(path.parent) for path in folders))
        assert comparison.identical, f"{comparison.difference}\n{cluster.describe()}"
        incidents = FinishedJob(0, "", run_dir).ledger("incident_closed")
        assert not any(incident["steps_lost"] for incident in incidents), incidents
        return incidents


def rank_nodes(status: Object) -> list[str]:
    """Return the nodes of the running ranks, in rank order."""
    running = [worker for worker in status["workers"] if worker["state"] == "playing"]
    return [worker["node"] for worker in sorted(running, key=lambda worker: worker["rank"])]


def spare_nodes(status: Object) -> list[str]:
    return [worker["node"] for worker in status["workers"] if worker["state"] in ("hot", "warm")]


@contextlib.contextmanager
def submitted(cluster: Cluster, *options: str) -> Iterator[Training]:
    """Submit the test script as a user would."""
    training = Training(cluster)
    training.permit(3)
    done = cluster.keepstep(
        *("submit", "kubernetes", "--name", NAME, "--image", IMAGE, "--nodes", str(RANKS), *options),
        *("train.py", *ARGUMENTS, "--permit", f"{SHARED}/permit"),
    )
    assert done.returncode == 0, done.stdout + done.stderr + cluster.describe()
    pacer = threading.Thread(target=training.pace)
    pacer.start()
    try:
        yield training
    finally:
        training.release()
        pacer.join()
