"""`keepstep submit kubernetes` without a cluster: its checks, and the objects that it prints."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from keepstep.agent.workers.environment import worker_environment
from keepstep.cli.main import run
from keepstep.config.options import resolve_agent_options
from keepstep.launcher.kubernetes.agent import in_pod
from tests.unit.agent.test_config_and_environment import PLACE, spec

SUBMIT = ("submit", "kubernetes", "--image", "train:1")


@pytest.fixture(autouse=True)
def without_kubectl(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))


def printed(capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, Any]:
    """Return the objects of a dry run by kind, and its two Jobs as "controller" and "nodes"."""
    assert run([*SUBMIT, "--dry-run", *arguments]) == 0
    controller, *others, nodes = yaml.safe_load_all(capsys.readouterr().out)
    return {"controller": controller, "nodes": nodes, **{one["kind"]: one for one in others}}


def pod(job: dict[str, Any]) -> dict[str, Any]:
    return job["spec"]["template"]["spec"]


def test_options_reach_the_pods_that_need_them(capsys: pytest.CaptureFixture[str]) -> None:
    found = printed(
        capsys,
        *("--nodes", "4", "--spare-nodes", "1", "--gpus-per-node", "8", "--cpu", "90", "--memory", "1.5GiB"),
        *("--namespace", "ml", "--priority-class", "high", "--node-selector", "example.com/pool=a"),
        *("--volume", "data:/in", "--volume", "data:/out/", "--env-from-secret", "keys", "--env", "USER=me"),
        *("--image-pull-secret", "pull", "--service-account", "cloud", "--storage-class", "ssd"),
        *(
            "--run-as-user",
            "7",
            "--grace-period",
            "2min",
            "--on-nan=retry",
            "--hang-timeout",
            "1h",
            "--labels",
            "zone=a",
            "t.py",
        ),
    )
    assert {one["metadata"]["namespace"] for one in found.values()} == {"ml"}
    assert found["nodes"]["spec"]["completions"] == 5
    assert found["PodDisruptionBudget"]["spec"]["minAvailable"] == 4
    assert found["PersistentVolumeClaim"]["spec"]["storageClassName"] == "ssd"
    controller, node = pod(found["controller"]), pod(found["nodes"])
    for one in (controller, node):
        (container,) = one["containers"]
        assert (one["priorityClassName"], one["imagePullSecrets"]) == ("high", [{"name": "pull"}])
        assert (one["securityContext"]["runAsUser"], one["terminationGracePeriodSeconds"]) == (7, 120)
        assert container["envFrom"] == [{"secretRef": {"name": "keys"}}]
        assert [mount["mountPath"] for mount in container["volumeMounts"]][-2:] == ["/in", "/out"]
        assert sum(volume["name"].startswith("volume") for volume in one["volumes"]) == 1
    assert {"--spares=8", "--hang-timeout=1h", "--on-nan=retry"} <= set(controller["containers"][0]["args"])
    (agent,) = node["containers"]
    assert {"--slots=8", "--labels=zone=a"} <= set(agent["args"])
    assert agent["resources"]["limits"] == {"memory": "1536Mi", "nvidia.com/gpu": 8}
    assert agent["resources"]["requests"]["cpu"] == "90"
    variables = {variable["name"]: variable.get("value") for variable in agent["env"]}
    assert (variables["USER"], variables["KEEPSTEP_DRAIN_GRACE"]) == ("me", "80.0s")
    assert (node["serviceAccountName"], node["nodeSelector"]) == ("cloud", {"example.com/pool": "a"})


def test_dry_run_prints_no_token(capsys: pytest.CaptureFixture[str]) -> None:
    assert set(printed(capsys, "t.py")["Secret"]) == {"apiVersion", "kind", "metadata", "type"}


def test_generated_name_fits_a_host_name(capsys: pytest.CaptureFixture[str]) -> None:
    name = printed(capsys, f"3{'_Long' * 20}.py")["nodes"]["metadata"]["name"]
    assert len(f"{name}-99999") <= 63


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--image", ""), "--image is required"),
        (("--image", "a b"), "--image must be an image"),
        (("--name", "My_Job"), "--name must have at most 51 lowercase"),
        (("--namespace", "a\nb"), "--namespace needs a name"),
        (("--cpu", "many"), "--cpu must be a number of cores"),
        (("--memory", "64"), "--memory"),
        (("--run-as-user", "-1"), "--run-as-user"),
        (("--grace-period", "0"), "--grace-period must be above 0"),
        (("--volume", "data"), "--volume must be CLAIM:/PATH"),
        (("--volume", "data:/dev/shm/"), "already in use"),
        (("--checkpoint-dir", "/ckpt"), "on no persistent volume"),
        (("--checkpoint-dir", "/dev/shm/ckpt"), "on no persistent volume"),
        (("--env", "KEEPSTEP_CHECKPOINT_DIR=/ckpt"), "on no persistent volume"),
        (("--volume", "a:/data", "--checkpoint-dir", "/data/../data2"), "on no persistent volume"),
        (("--checkpoint-dir", "ckpt"), "on no persistent volume"),
        (("--volume", "a:/data:ro", "--checkpoint-dir", "ckpt"), "read-only volume at /data"),
        (
            ("--volume", "a:/a", "--volume", "b:/a/b:ro", "--checkpoint-dir", "/a/b/c"),
            "read-only volume at /a/b",
        ),
        (("--resource", "nvidia.com/gpu=8"), "use --gpus-per-node"),
        (("--resource", "rdma/hca=all"), "needs an amount"),
        (("--toleration", "pool:Never"), "--toleration must be"),
        (("--pod-label", "app.kubernetes.io/name=x"), "--pod-label cannot set"),
        (("--advertise", "10.0.0.1"), "give an interface"),
        (("--env", "A"), "--env must be KEY=VALUE"),
        (("--env", "A=1", "--env", "A=2"), "--env sets A twice"),
        (("--env", "A=\udcff"), "not valid UTF-8"),
        (("--env", "KEEPSTEP_JOB_TOKEN=x"), "--env cannot set KEEPSTEP_JOB_TOKEN"),
        (("--log-dir", "/tmp"), "--log-dir cannot be used on Kubernetes"),
        (("--local-ranks-filter", "0"), "only keepstep run has it"),
    ],
)
def test_bad_option_is_one_error(
    capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], message: str
) -> None:
    assert run([*SUBMIT, *arguments, "t.py"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


def test_missing_kubectl_is_one_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run([*SUBMIT, "t.py"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "kubectl was not found" in line


def test_agents_on_machines_with_long_names_get_distinct_names(tmp_path: Path) -> None:
    environ = {"KEEPSTEP_JOB_TOKEN": "t" * 32}
    node, _ = resolve_agent_options({"join": "localhost"}, environ=environ, directory=tmp_path)
    assert in_pod(node, "gpu-7.internal").name == "gpu-7.internal"
    assert in_pod(node, "gpu-7").controller_timeout_s == 1800
    assert in_pod(node, "a" * 80 + "1").name != in_pod(node, "a" * 80 + "2").name


def test_only_root_gets_the_capability_to_lock_memory(capsys: pytest.CaptureFixture[str]) -> None:
    for user, added in (("0", ["IPC_LOCK"]), ("7", None)):
        node = pod(printed(capsys, "--resource=rdma/hca=1", "--run-as-user", user, "t.py")["nodes"])
        assert node["containers"][0]["securityContext"]["capabilities"].get("add") == added
        assert node["securityContext"]["runAsNonRoot"] == (added is None)


def test_writable_claim_gets_advice_that_makes_it_writable(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert run([*SUBMIT, "--dry-run", "--volume=a:/a", "t.py"]) == 0
    (tmp_path / "pod.yaml").write_text(capsys.readouterr().err.partition("--pod-template with ")[2])
    found = printed(capsys, "--volume=a:/a", f"--pod-template={tmp_path}/pod.yaml", "t.py")
    assert [pod(found[name])["securityContext"]["fsGroup"] for name in ("controller", "nodes")] == [1000] * 2


def test_only_the_nodes_job_is_queued(capsys: pytest.CaptureFixture[str]) -> None:
    found = printed(capsys, "--pod-label=kueue.x-k8s.io/queue-name=a", "--volume=a:/a", "t.py")
    assert found["nodes"]["metadata"]["labels"].pop("kueue.x-k8s.io/queue-name") == "a"
    assert found["nodes"]["spec"].pop("suspend")
    assert "kueue" not in str(found) and "suspend" not in str(found)


TEMPLATES = """
kind: Pod
metadata: {name: example, labels: {since: 2026-01-02}}
spec:
  hostNetwork: true
  shareProcessNamespace: null
  tolerations: [{key: pool, operator: Exists}]
  volumes: [{name: home, nfs: {server: nfs, path: /}}, {name: disk, hostPath: {path: /raid}}]
  containers:
  - workingDir: /home
    env: [{name: USER, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    resources: {limits: {memory: 1Gi}}
    volumeMounts: [{name: home, mountPath: /home}, {name: disk, mountPath: /dev/shm}]
---
spec: {nodeSelector: {pool: cpu}, containers: [{name: controller}]}
"""


def test_templates_are_merged_into_their_pods(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "pod.yaml").write_text(TEMPLATES)
    found = printed(capsys, f"--pod-template={tmp_path}/pod.yaml", "--checkpoint-dir=saves", "t.py")
    node, controller = pod(found["nodes"]), pod(found["controller"])
    [agent] = node["containers"]
    assert found["nodes"]["spec"]["template"]["metadata"]["labels"]["since"] == "2026-01-02"
    assert node["dnsPolicy"] == "ClusterFirstWithHostNet" and len(node["tolerations"]) == 3
    assert not node.keys() & {"shareProcessNamespace", "nodeSelector"}
    assert agent["resources"] == {"limits": {"memory": "1Gi"}, "requests": {"cpu": "1"}}
    assert [[*item] for item in agent["env"] if item["name"] == "USER"] == [["name", "valueFrom"]]
    assert [mount["name"] for mount in agent["volumeMounts"]] == ["state", "disk", "home"]
    assert [volume["name"] for volume in controller["volumes"]] == ["state", "home"]
    assert controller["nodeSelector"] == {"pool": "cpu"} and len(controller["tolerations"]) == 1
    assert "hostNetwork" not in controller and "fsGroup" not in controller["securityContext"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("# nothing", "is empty"),
        ("spec: {", "not valid YAML"),
        ("spec: {}\nspec: {}", "line 2: not valid YAML: spec is set twice"),
        ("spec: {}\n---\nspec: {}", "two templates"),
        ("spec: &a {again: *a}", "nesting is deeper"),
        ("kind: Job", "expected a Pod"),
        ("tolerations: []", "not 'tolerations'"),
        ("spec:", "spec must be a mapping"),
        ("spec: {volumes: [data]}", "must be a list of mappings"),
        ("spec: {containers: [{name: node}, {name: controller}]}", "each sidecar needs an image"),
        ("spec: {hostIPC: !!bool maybe}", "is not a valid bool"),
        ("kind: Service", "found no pod in Service"),
        ("spec: {containers: [{env: [{name: POD_IP}]}]}", "cannot set spec.containers.env.POD_IP"),
        ("spec: {containers: [{volumeMounts: [{name: a}]}]}", "needs a mountPath"),
        ("{kind: Job, spec: {parallelism: $N, template: {}}}", "must be whole numbers"),
    ],
)
def test_bad_template_is_one_error(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, text: str, message: str
) -> None:
    (tmp_path / "pod.yaml").write_text(text)
    assert run([*SUBMIT, f"--pod-template={tmp_path}/pod.yaml", "t.py"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


def test_rank_gets_its_group_rank_as_the_pods_index(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    index = {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
    own = [{"name": "INDEX", "valueFrom": {"fieldRef": index}}, {"name": "SHARD", "value": "$(INDEX)"}]
    template = tmp_path / "pod.yaml"
    template.write_text(yaml.safe_dump({"spec": {"containers": [{"name": "node", "env": own}]}}))
    found = printed(capsys, "--nodes=2", f"--pod-template={template}", "t.py")
    names = ("JOB_COMPLETION_INDEX", "INDEX", "SHARD")
    [agent] = pod(found["nodes"])["containers"]
    spare_pod = {entry["name"]: entry.get("value", "") for entry in agent["env"]} | dict.fromkeys(names, "2")
    seen = worker_environment(spec(world_size=2, ranks_per_node=1), replace(PLACE, rank=1), "", spare_pod)
    assert [seen[name] for name in names] == ["1", "1", "1"]


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ("--pod-template=amd.yaml", "8 of amd.com/gpu"),
        ("--resource=habana.ai/gaudi=4", "4 of habana.ai/gaudi"),
        ("--resource=nvidia.com/mig-1g.5gb=2", "2 of nvidia.com/mig-1g.5gb"),
        ("--pod-template=amd.yaml --nproc-per-node=1", None),
        ("--resource=amd.com/gpu=1 --resource=rdma/hca=8 --resource=nvidia.com/gpumem=3000", None),
        ("--gpus-per-node=8", None),
    ],
)
def test_accelerators_without_ranks_get_a_warning(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    options: str,
    warning: str | None,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("amd.yaml").write_text("spec: {containers: [{resources: {limits: {amd.com/gpu: 8}}}]}")
    assert run([*SUBMIT, "--dry-run", *options.split(), "train.py"]) == 0
    messages = capsys.readouterr().err
    assert f"{warning} but runs one rank" in messages if warning else not messages
