"""A pod spec that works in a plain Job works as `--pod-template`."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from keepstep.cli.main import run


@dataclass(frozen=True, slots=True, kw_only=True)
class DryRun:
    nodes_job: dict[str, Any]
    controller: dict[str, Any]
    console: str

    @property
    def node(self) -> dict[str, Any]:
        return self.nodes_job["spec"]["template"]["spec"]

    @property
    def agent(self) -> dict[str, Any]:
        [container] = self.node["containers"]
        return container

    def controller_names(self, field: str) -> list[str]:
        return [item["name"] for item in self.controller["spec"].get(field, ())]


Submit = Callable[..., DryRun]


@pytest.fixture
def submit(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Submit:
    def dry_run(text: str, line: str = "--image=i train.py") -> DryRun:
        (tmp_path / "pod.yaml").write_text(text)
        assert (
            run(
                [
                    "submit",
                    "kubernetes",
                    "--dry-run",
                    "--name=a",
                    f"--pod-template={tmp_path}/pod.yaml",
                    *line.split(),
                ]
            )
            == 0
        )
        output = capsys.readouterr()
        controller, *_, nodes = yaml.safe_load_all(output.out)
        return DryRun(nodes_job=nodes, controller=controller["spec"]["template"], console=output.err)

    return dry_run


SPEC = """{
  restartPolicy: OnFailure, serviceAccountName: reader, terminationGracePeriodSeconds: 90, affinity: null,
  containers: [
    {name: logs, image: logs},
    {name: main, image: train, command: [sh], readinessProbe: {tcpSocket: {port: 22}}, env: null,
     resources: {limits: {nvidia.com/gpu: 8}}}]}"""
JOB = "{kind: Job, spec: {parallelism: 3, template: POD}}"
LAUNCHER = "{spec: {containers: [{name: launcher, image: launcher}]}}"
MANIFESTS = {
    "Job": JOB,
    "CronJob": "{kind: CronJob, spec: {jobTemplate: {spec: {parallelism: 3, template: POD}}}}",
    "PyTorchJob": "{kind: PyTorchJob, spec: {pytorchReplicaSpecs: {Master: {template: &a POD}, Worker: {replicas: 2, template: *a}}}}",
    "MPIJob": "{kind: MPIJob, spec: {mpiReplicaSpecs: {Launcher: {template: CPU}, Worker: {replicas: 3, template: POD}}}}",
    "JobSet": "{kind: JobSet, spec: {replicatedJobs: [{name: a, template: {spec: {parallelism: 3, template: POD}}}]}}",
    "Volcano": "{kind: Job, spec: {tasks: [{name: a, template: CPU}, {name: b, replicas: 3, template: POD}]}}",
    "List": f"{{kind: List, items: [{JOB}]}}",
    "documents": f"kind: Service\n---\n{JOB}\n---\nkind: Pod\n---\n",
}


def manifest(kind: str) -> str:
    return MANIFESTS[kind].replace("POD", f"{{spec: {SPEC}}}").replace("CPU", LAUNCHER)


@pytest.mark.parametrize("kind", MANIFESTS)
def test_manifest_gives_the_pod_and_the_world_size(submit: Submit, kind: str) -> None:
    found = submit(manifest(kind), "train.py")
    assert {"--nnodes=3", "--nproc-per-node=8"} <= set(found.controller["spec"]["containers"][0]["args"])
    assert found.agent.items() >= {"name": "main", "image": "train", "command": ["keepstep", "agent"]}.items()
    assert "readinessProbe" not in found.agent
    assert found.node["initContainers"] == [{"name": "logs", "image": "logs", "restartPolicy": "Always"}]
    assert found.node["restartPolicy"] == "Never"
    assert found.node["serviceAccountName"] == "reader"
    assert found.node["terminationGracePeriodSeconds"] == 90
    assert found.node["securityContext"] == found.agent["securityContext"] == {}
    assert "ignored: command, readinessProbe" in found.console
    assert ("not creating Service, Pod" in found.console) == (kind == "documents")


@pytest.mark.parametrize(
    ("text", "ignored"),
    [
        (
            "{kind: Job, spec: {schedulerName: volcano, tasks: [{name: a, policies: [{event: E}], template: POD}]}}",
            "spec.schedulerName, spec.tasks.policies.event",
        ),
        (
            "{kind: PyTorchJob, spec: {elasticPolicy: {minReplicas: 1, maxReplicas: 4, nProcPerNode: 2},"
            " pytorchReplicaSpecs: {Worker: {replicas: 2, template: POD}}}}",
            "spec.elasticPolicy.minReplicas, spec.elasticPolicy.maxReplicas",
        ),
        (
            "{kind: MPIJob, spec: {runPolicy: {schedulingPolicy: {queue: q}},"
            " mpiReplicaSpecs: {Launcher: {template: POD}, Worker: {template: POD}}}}",
            "spec.runPolicy.schedulingPolicy.queue, spec.mpiReplicaSpecs.Launcher.template",
        ),
        (
            "{kind: CronJob, spec: {schedule: '@daily', jobTemplate: {spec: {backoffLimit: 0, template: POD}}}}",
            "spec.schedule, spec.jobTemplate.spec.backoffLimit",
        ),
        (
            "{kind: JobSet, metadata: {name: a, uid: b, labels: {team: c, kueue.x-k8s.io/queue-name: d}},"
            " spec: {replicatedJobs: [{name: a, replicas: 2, template: {spec: {template: POD}}}]}, status: {a: 1}}",
            "metadata.labels.team",
        ),
        (
            "{spec: {restartPolicy: Always, dnsPolicy: Default, terminationGracePeriodSeconds: 0}}",
            "restartPolicy: Always, dnsPolicy: Default, terminationGracePeriodSeconds: 0",
        ),
        ("{kind: Pod, metadata: {namespace: a}}", "metadata.namespace"),
        ("{apiVersion: batch/v1, kind: Job, metadata: {name: a}, spec: {parallelism: 2, template: POD}}", ""),
    ],
    ids=["Volcano", "PyTorchJob", "MPIJob", "CronJob", "JobSet", "pod", "namespace", "none"],
)
def test_every_dropped_field_is_named(submit: Submit, text: str, ignored: str) -> None:
    console = submit(text.replace("POD", "{spec: {restartPolicy: Never, containers: [{image: i}]}}")).console
    assert re.findall("are ignored: ([^;\n]*)", console) == ([ignored] if ignored else [])
    assert ("--nodes MIN:MAX" in console) == ("minReplicas" in text)


def test_scheduler_of_the_pod_is_kept(submit: Submit) -> None:
    assert submit("spec: {schedulerName: volcano}").node["schedulerName"] == "volcano"


def test_options_override_the_manifest(submit: Submit) -> None:
    found = submit(manifest("Job"), "--image=new --nnodes=2 --gpus-per-node=4 --run-as-user=7 train.py")
    assert found.nodes_job["spec"]["parallelism"] == 2
    assert found.agent["image"] == "new"
    assert found.agent["resources"]["limits"] == {"nvidia.com/gpu": 4}
    for container in (found.agent, *found.controller["spec"]["containers"]):
        assert container["securityContext"]["runAsUser"] == 7


def test_exported_pod_loses_what_the_cluster_added(submit: Submit) -> None:
    found = submit("""
        kind: Pod
        metadata: {uid: stale, labels: {job-name: stale, app.kubernetes.io/name: stale}}
        spec: {nodeName: stale}
        status: {}
    """)
    assert "stale" not in str(found.nodes_job)


@pytest.mark.parametrize("text", ["12:30:00", "1:30.5", "=", "2026-01-02"])
def test_text_stays_text(submit: Submit, text: str) -> None:
    found = submit(f"spec: {{containers: [{{env: [{{name: A, value: {text}}}]}}]}}")
    assert found.agent["env"][-1]["value"] == text


def test_contradicted_defaults_are_dropped(submit: Submit) -> None:
    text = """
        spec:
          hostPID: true
          hostNetwork: true
          dnsPolicy: ClusterFirst
          initContainers: [{name: tune, securityContext: {runAsUser: 0}}]
          containers: [{securityContext: {privileged: true}, resources: {limits: {cpu: 1500m}}}]
    """
    found = submit(text, "--image=i --cpu=2 train.py")
    assert "allowPrivilegeEscalation" not in found.agent["securityContext"]
    assert "cpu" not in found.agent["resources"]["requests"]
    assert "shareProcessNamespace" not in found.node
    assert found.node["dnsPolicy"] == "ClusterFirstWithHostNet"
    assert found.node["initContainers"][0]["securityContext"]["runAsNonRoot"] is False


def test_template_may_use_names_that_keepstep_uses(submit: Submit) -> None:
    found = submit("""
        spec:
          volumes: [{name: state, secret: {secretName: a, defaultMode: 0o400}}]
          containers:
          - volumeMounts: [{name: state, mountPath: /state}]
            env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: USER, value: $(POD_IP)}
    """)
    assert [variable["name"] for variable in found.agent["env"]][-2:] == ["POD_IP", "USER"]
    assert found.controller_names("volumes") == ["state", found.agent["volumeMounts"][-1]["name"]]
    assert found.node["volumes"][-1]["secret"]["defaultMode"] == 0o400


STORAGE = """
metadata: {annotations: {gke-gcsfuse/volumes: "true", k8s.v1.cni.cncf.io/networks: rail0}}
spec:
  serviceAccountName: reader
  volumes: [{name: bucket, csi: {driver: fuse}}, {name: code, emptyDir: {}}, {name: host, hostPath: {path: /a}}]
  initContainers:
  - {name: clone, volumeMounts: [&code {name: code, mountPath: /code}]}
  - {name: plugin, volumeMounts: [*code, &host {name: host, mountPath: /host}]}
  containers: [{volumeMounts: [*code, *host, {name: bucket, mountPath: /data}]}]
"""


@pytest.mark.parametrize(
    ("line", "has_bucket", "init_containers"),
    [
        ("/code/train.py", False, []),
        ("--checkpoint-dir=/data/saves train.py", True, []),
        ("bash run.sh", True, ["clone"]),
    ],
)
def test_controller_gets_a_needed_volume_with_its_dependencies(
    submit: Submit, line: str, has_bucket: bool, init_containers: list[str]
) -> None:
    found = submit(STORAGE, f"--image=i {line}")
    assert ("bucket" in found.controller_names("volumes")) == has_bucket
    assert list(found.controller["metadata"].get("annotations", ())) == ["gke-gcsfuse/volumes"] * has_bucket
    assert found.controller["spec"]["serviceAccountName"] == ("reader" if has_bucket else "a")
    assert found.controller_names("initContainers") == init_containers


def test_default_account_never_gets_the_role(submit: Submit) -> None:
    found = submit(STORAGE, "--image=i --service-account=default run.sh")
    assert found.controller["spec"]["serviceAccountName"] == "a"


def test_controller_template_replaces_a_volume_and_its_init_containers(submit: Submit) -> None:
    own = "spec: {volumes: [{name: code, emptyDir: {}}], containers: [{name: controller}]}"
    assert not submit(f"{STORAGE}---\n{own}", "--image=i run.sh").controller_names("initContainers")


def test_launcher_on_a_host_path_gets_a_warning(submit: Submit) -> None:
    assert "files in the volume host" in submit(STORAGE, "--image=i /host/run.sh").console


def test_controller_with_another_group_can_write_its_ledger(submit: Submit) -> None:
    found = submit("spec: {securityContext: {runAsGroup: 5}}", "--image=i --volume=a:/a train.py")
    assert found.controller["spec"]["securityContext"]["supplementalGroups"] == [1000]
