"""The manifests in deploy/kubernetes are accepted by the API server, and their commands work."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from keepstep.client.step_reports import compare
from tests.integration.jobs import DDP, SCRIPT, reference, with_steps
from tests.schedulers.kubernetes.api import Object
from tests.schedulers.kubernetes.cluster import Cluster
from tests.support.step_reports import merge, read_reports

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(900)]

DEPLOY = Path(__file__).parents[3] / "deploy" / "kubernetes"
TOKEN = "a-token-of-the-manifest-tests-only"


def load(name: str) -> list[Any]:
    return list(yaml.safe_load_all((DEPLOY / name).read_text()))


def running(cluster: Cluster, labels: str) -> list[Object]:
    return [pod for pod in cluster.list("pods", labels) if pod["status"]["phase"] == "Running"]


def test_monitor_probes_every_node(cluster: Cluster) -> None:
    nodes = cluster.add_nodes(3)
    cluster.add_image("registry.example.com/keepstep")
    cluster.kubectl("label", "node", nodes[1], "keepstep/monitor=collector")
    cluster.kubectl(
        "create", "secret", "generic", "keepstep-monitor", "--from-file=token=/dev/stdin", stdin=TOKEN
    )
    cluster.kubectl("apply", "--dry-run=server", "--validate=strict", "-f", str(DEPLOY / "monitor.yaml"))
    # The test nodes have no network of their own. Without hostNetwork, the pods must pass as `restricted`.
    objects = load("monitor.yaml")
    for daemon_set in objects[1:]:
        assert daemon_set["spec"]["template"]["spec"].pop("hostNetwork")
    cluster.kubectl("apply", "-f", "-", stdin=yaml.safe_dump_all(objects))

    [collector] = cluster.wait_for(
        lambda: running(cluster, "app.kubernetes.io/component=collector"), "the collector"
    )
    token_file = cluster.shared / "token"
    token_file.touch(0o600)
    token_file.write_text(TOKEN)
    target = ("--join", f"{collector['status']['podIP']}:29410", "--token-file", str(token_file))

    def probed_pairs() -> int:
        done = cluster.keepstep("net", "matrix", "--json", *target, inside=True)
        return 0 if done.returncode else len(json.loads(done.stdout)["pairs"])

    cluster.wait_for(lambda: probed_pairs() == 6, "probes between all nodes")
    assert sorted(pod["spec"]["nodeName"] for pod in cluster.list("pods")) == nodes


def as_kubeflow_would(runtime: Object, train_job: Object) -> list[Object]:
    """Return the Service and the Job that Kubeflow Trainer's torch plugin and JobSet make of the two objects."""
    name, trainer = train_job["metadata"]["name"], train_job["spec"]["trainer"]
    assert train_job["spec"]["runtimeRef"] == {"name": runtime["metadata"]["name"], "kind": runtime["kind"]}
    [replicated] = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    job_name, job = f"{name}-{replicated['name']}-0", replicated["template"]["spec"]
    job |= {
        "completionMode": "Indexed",
        "completions": trainer["numNodes"],
        "parallelism": trainer["numNodes"],
    }
    job["template"]["spec"]["subdomain"] = name
    [container] = job["template"]["spec"]["containers"]
    container |= {
        "image": trainer["image"],
        "args": trainer["args"],
        "resources": trainer["resourcesPerNode"],
    }
    index = {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
    container["env"] += [
        {"name": "PET_NNODES", "value": str(trainer["numNodes"])},
        {"name": "PET_NPROC_PER_NODE", "value": str(trainer["numProcPerNode"])},
        {"name": "PET_NODE_RANK", "valueFrom": {"fieldRef": index}},
        {"name": "PET_MASTER_ADDR", "value": f"{job_name}-0.{name}"},
        {"name": "PET_MASTER_PORT", "value": "29500"},
    ]
    service = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": {"job-name": job_name}}
    return [
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": service},
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": job_name}, "spec": job},
    ]


def test_kubeflow_example_replaces_a_killed_rank(cluster: Cluster, prefork: None, session_dir: Path) -> None:
    arguments = with_steps(DDP, 12)
    baseline = reference(session_dir, arguments, 2)
    runtime, train_job = load("kubeflow.yaml")
    trainer = train_job["spec"]["trainer"]
    trainer["args"] += arguments
    faults = {"KEEPSTEP_FAULTS": json.dumps(["rank=1,step=6,at=backward"])}
    cluster.add_nodes(3, gpus=1)
    cluster.add_image(trainer["image"], files={"/workspace/train.py": str(SCRIPT)}, variables=faults)
    cluster.kubectl(
        "create", "secret", "generic", "keepstep-token", "--from-file=token=/dev/stdin", stdin=TOKEN
    )

    cluster.kubectl("apply", "-f", "-", stdin=yaml.safe_dump_all(as_kubeflow_would(runtime, train_job)))

    def ended() -> bool:
        status = cluster.get("jobs", "train-node-0")["status"]
        assert not status.get("failed"), cluster.describe()
        return bool(status.get("succeeded") == trainer["numNodes"])

    cluster.wait_for(ended, "the end of the job", timeout_s=600)
    assert all(pod["spec"].get("shareProcessNamespace") for pod in cluster.list("pods")), (
        "zombies would remain"
    )
    output = "".join(map(cluster.logs, cluster.list("pods")))
    assert "2 ranks, 1 spare" in output and "1 incident, 0 steps lost" in output, output
    folders = (cluster.folder / "pods" / cluster.namespace).glob("*/volumes/**/reports")
    comparison = compare(baseline.reports, merge(read_reports(path.parent) for path in folders))
    assert comparison.identical, comparison.difference
