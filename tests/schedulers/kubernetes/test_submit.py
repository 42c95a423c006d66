"""`keepstep submit kubernetes` against a real control plane: errors, permissions and the end of a job."""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from keepstep.platforms.kubernetes.manifests import RUN_DIRECTORY
from tests.integration.nodes import permit
from tests.schedulers.kubernetes.api import Object, path_of
from tests.schedulers.kubernetes.cluster import IMAGE, SHARED, Cluster
from tests.schedulers.kubernetes.training import Training
from tests.support.advice import SCRIPT
from tests.support.doctor_archive import archived_files

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(900)]

KINDS = "jobs,pods,persistentvolumeclaims,secrets,services,serviceaccounts,roles,rolebindings,poddisruptionbudgets"
MANUAL = Path(__file__).parents[3] / "docs/reference/schedulers/kubernetes-jobs.md"
ACCOUNT = "system:serviceaccount:{}:train"


def submit(
    cluster: Cluster, *arguments: str, user: str | None = None, wait: str = "170s"
) -> subprocess.CompletedProcess[str]:
    common = ("submit", "kubernetes", "--name", "train", "--image", IMAGE, "--wait", wait)
    return cluster.keepstep(*common, *arguments, user=user)


def script(cluster: Cluster, text: str) -> str:
    (cluster.shared / "script.py").write_text(text)
    return f"{SHARED}/script.py"


def objects(cluster: Cluster) -> list[str]:
    return cluster.kubectl("get", KINDS, "-o", "name", "-l", "app.kubernetes.io/instance=train").split()


def error_of(done: subprocess.CompletedProcess[str]) -> str:
    """Return the only error message of a failed submission."""
    assert (done.returncode, done.stdout) == (1, ""), done.stdout + done.stderr
    (line,) = (line for line in done.stderr.splitlines() if "waiting up to" not in line)
    return line


def result(cluster: Cluster, name: str) -> str:
    def ended() -> str:
        conditions = cluster.get("jobs", name)["status"].get("conditions", ())
        kinds = (one["type"] for one in conditions if one["status"] == "True")
        return next((kind for kind in kinds if kind in ("Complete", "Failed")), "")

    return cluster.wait_for(ended, f"the end of {name}")


def pods(cluster: Cluster, component: str) -> list[Object]:
    return cluster.list("pods", f"app.kubernetes.io/component={component}")


def output(cluster: Cluster, component: str) -> str:
    return "".join(cluster.logs(pod) for pod in pods(cluster, component))


def add_claim(cluster: Cluster, name: str) -> Path:
    """Create a claim that every user can write to, and return its directory."""
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    cluster.create("persistentvolumeclaims", {"metadata": {"name": name}, "spec": claim})
    folder = cluster.claim_folder(name)
    cluster.wait_for(folder.exists, "the volume")
    folder.chmod(0o1777)
    return folder


def suspend_nodes(cluster: Cluster, suspend: bool) -> None:
    """Do what Kueue does when it preempts or admits the job."""
    cluster.kubectl("patch", "job", "train-nodes", "--patch", json.dumps({"spec": {"suspend": suspend}}))


def grant(cluster: Cluster, user: str, *, without: tuple[str, str] = ("", "")) -> None:
    """Give a user the Role from the manual, without one verb on one resource."""
    block = re.search(r"```yaml\n(apiVersion: rbac.*?)```", MANUAL.read_text(), re.DOTALL)
    assert block is not None
    role = yaml.safe_load(block[1])
    role["metadata"]["name"] = user
    role["rules"] = [
        {
            **rule,
            "resources": [resource],
            "verbs": [v for v in rule["verbs"] if (v, resource) != without] or ["list"],
        }
        for rule in role["rules"]
        for resource in rule["resources"]
    ]
    cluster.kubectl("create", "-f", "-", stdin=json.dumps(role))
    cluster.kubectl("create", "rolebinding", user, "--role", user, "--user", user)
    cluster.wait_for(
        lambda: not cluster.run("kubectl", "auth", "can-i", "create", "jobs", user=user).returncode, user
    )


@pytest.mark.parametrize(
    ("without", "message"),
    [
        (("create", "poddisruptionbudgets"), 'cannot create resource "poddisruptionbudgets"'),
        (("delete", "jobs"), "may create Jobs but not delete them"),
        (("create", "rolebindings"), 'cannot create resource "rolebindings".*; the job was removed'),
    ],
)
def test_denied_request_leaves_nothing(cluster: Cluster, without: tuple[str, str], message: str) -> None:
    grant(cluster, "alice", without=without)
    assert re.search(message, error_of(submit(cluster, "train.py", user="alice")))
    cluster.wait_for(lambda: not objects(cluster), "the objects to be removed")


def test_job_that_cannot_start_is_removed(cluster: Cluster) -> None:
    error = error_of(submit(cluster, "--priority-class", "missing", "train.py"))
    assert "no PriorityClass with name missing" in error and error.endswith("the job was removed")
    cluster.wait_for(lambda: not objects(cluster), "the objects to be removed")

    error = error_of(submit(cluster, "train.py", wait="1s"))  # the cluster has no nodes
    assert "the controller's pod" in error and "--wait 0" in error and error.endswith("the job was removed")
    cluster.wait_for(lambda: not objects(cluster), "the objects to be removed")


def test_job_has_least_privilege_and_one_delete_stops_and_removes_it(cluster: Cluster) -> None:
    cluster.add_nodes(1)
    grant(cluster, "alice")
    done = submit(
        cluster, "--spare-nodes", "1", script(cluster, "import signal\nsignal.pause()"), user="alice"
    )
    assert done.returncode == 0 and "job train has started" in done.stdout, done.stderr
    assert "a spare node is missing" in done.stderr

    created = objects(cluster)
    assert "already exists: choose another --name" in error_of(submit(cluster, "train.py"))
    assert objects(cluster) == created

    def permissions(user: str) -> set[tuple[str, ...]]:
        listed = cluster.kubectl("auth", "can-i", "--list", "--no-headers", "--as", user)
        return {tuple(line.split()) for line in listed.splitlines()}

    account = ACCOUNT.format(cluster.namespace)
    assert permissions(account) - permissions(f"{account}-other") == {
        ("jobs.batch", "[]", "[train]", "[get]"),
        ("jobs.batch", "[]", "[train-nodes]", "[get", "patch]"),
    }
    for pod in pods(cluster, "node"):
        assert not any("projected" in volume for volume in pod["spec"]["volumes"])

    (controller,) = pods(cluster, "controller")
    cluster.wait_for(lambda: "worker 0 started" in output(cluster, "node"), "the worker")
    # Kubernetes terminates the pods in any order. The finalizer keeps the node pods until the controller has acted.
    patch = ("patch", "job", "train-nodes", "--type=merge", "--patch")
    cluster.kubectl(*patch, json.dumps({"metadata": {"finalizers": ["example.com/hold"]}}))
    try:
        cluster.kubectl("delete", "job", "train")
        cluster.wait_for(
            lambda: "the Job train was deleted: stopping" in cluster.logs(controller), "the stop"
        )
    finally:
        cluster.kubectl(*patch, json.dumps({"metadata": {"finalizers": None}}))
    cluster.wait_for(lambda: not objects(cluster), "the objects to be removed")


def test_printed_objects_run_the_script_with_its_arguments_unchanged(cluster: Cluster) -> None:
    cluster.add_nodes(1)
    arguments = ["$(POD_IP)", "$$", "n", "1e3", "a b\n#: c", "é\x1b", "", "--nodes"]
    path = script(cluster, "import json, os, sys\nprint(json.dumps([*sys.argv[1:], os.environ['TEXT']]))")
    printed = submit(
        cluster, "--dry-run", "--spare-nodes", "1", "--env", "TEXT=$(POD_NODE)", path, *arguments
    )
    assert not objects(cluster)
    add_token = printed.stdout.splitlines()[1].removeprefix("#")
    assert cluster.run("sh", "-c", add_token).returncode == 0
    cluster.kubectl("apply", "-f", "-", stdin=printed.stdout)
    assert result(cluster, "train") == "Complete", cluster.describe()
    assert json.dumps([*arguments, "$(POD_NODE)"]) in output(cluster, "node")
    # The spare's pod never found a machine, and must not start later.
    cluster.wait_for(lambda: len(pods(cluster, "node")) == 1, "the pending pod to be removed")


def test_failing_script_fails_both_jobs_without_a_second_attempt(cluster: Cluster) -> None:
    cluster.add_nodes(1)
    done = submit(cluster, script(cluster, "raise SystemExit(75)"), wait="0")
    assert done.returncode == 0 and "job train was submitted" in done.stdout, done.stderr
    assert (result(cluster, "train"), result(cluster, "train-nodes")) == ("Failed", "Failed")
    assert len(pods(cluster, "controller")) == 1
    assert "ended with exit code 75" in output(cluster, "controller")


@pytest.mark.parametrize("cause", ["deletion", "queue"])
def test_job_resumes_from_its_checkpoint_after_all_pods_with_ranks_are_evicted(
    cluster: Cluster, cause: str
) -> None:
    cluster.add_nodes(1)
    add_claim(cluster, "saves")
    steps = 100
    permit(cluster.shared, 5)
    done = submit(
        cluster,
        *("--volume", "saves:/saves", "--checkpoint-dir", "/saves/train"),
        *(
            "train.py",
            "--depth",
            "1",
            "--epochs",
            "99",
            "--until",
            str(steps),
            "--permit",
            f"{SHARED}/permit",
        ),
    )
    assert done.returncode == 0, done.stderr
    run_dir = cluster.claim_folder("train") / "run"

    def step() -> int:
        status = cluster.keepstep("status", "--json", "--run", str(run_dir), inside=True)
        return 0 if status.returncode else json.loads(status.stdout)["step"] or 0

    cluster.wait_for(lambda: step() >= 4, "training")
    if cause == "queue":
        suspend_nodes(cluster, True)
    else:
        cluster.kubectl("delete", "pod", "--wait=false", "-l", "app.kubernetes.io/component=node")
    cluster.wait_for(lambda: "saving a checkpoint first" in output(cluster, "controller"), "the stop")
    permits = itertools.count(6)

    def has_saved() -> bool:
        permit(cluster.shared, min(next(permits), steps - 2))  # a save needs a step, but not the last one
        return "saved step" in output(cluster, "controller")

    cluster.wait_for(has_saved, "the last save")
    if cause == "queue":
        cluster.wait_for(lambda: "is admitted" in output(cluster, "controller"), "the next controller")
        assert not cluster.get("jobs", "train")["status"].get("failed")
        [waiting] = Training(cluster).pods("controller")
        shown = cluster.execute(waiting, "keepstep", "status", "--run", RUN_DIRECTORY)
        assert shown.startswith("train  requeued") and "same command" not in shown, shown
        suspend_nodes(cluster, False)
    permit(cluster.shared, steps)
    assert result(cluster, "train") == "Complete", cluster.describe()
    assert len(pods(cluster, "controller")) == 2
    assert re.search(r"all ranks start at step [1-9]", output(cluster, "controller")), cluster.describe()


def test_stopped_job_resumes_as_its_log_advises(cluster: Cluster) -> None:
    cluster.add_nodes(1)
    add_claim(cluster, "saves")
    words = ("--volume", "saves:/saves", "--checkpoint-dir", "/saves/train", script(cluster, SCRIPT))
    assert submit(cluster, *words).returncode == 0
    training = Training(cluster)
    training.wait_for(lambda status: status["published"], "training")
    training.post("/api/stop")
    assert result(cluster, "train") == "Failed"
    log = output(cluster, "controller")
    advice = re.search(r"to resume, run (.+), and submit the job again with the same --checkpoint-dir", log)
    saved = re.search(r"step (\d+) is saved\n", log)
    assert advice and saved and "agent --join" not in log, log
    assert cluster.run(*advice[1].split()).returncode == 0
    cluster.wait_for(lambda: not objects(cluster), "the job's removal")
    assert submit(cluster, *words).returncode == 0
    status = training.wait_for(lambda status: status["checkpoints"]["resumed"], "the resume")
    assert status["checkpoints"]["resumed"]["step"] == int(saved[1])


def test_unreachable_cluster_is_one_error(cluster: Cluster) -> None:
    # The port is closed, in the control plane's own network namespace.
    cluster.kubectl("config", "set-cluster", "down", "--server", "https://127.0.0.1:1")
    user = cluster.kubectl("config", "view", "--output", "jsonpath={.users[0].name}")
    cluster.kubectl("config", "set-context", "down", "--cluster", "down", "--user", user)
    error = error_of(submit(cluster, "--context", "down", "train.py"))
    assert error.count("127.0.0.1:1") <= 2 and "refused" in error, error


def test_job_on_a_tainted_rdma_pool_leaves_its_volumes_files_alone(cluster: Cluster) -> None:
    cluster.add_nodes(1, labels={"kubernetes.io/arch": "amd64"})
    [machine] = cluster.add_nodes(1, labels={"kubernetes.io/arch": "arm64"})
    cluster.kubectl("taint", "node", machine, "pool=training:NoSchedule")
    devices = {kind: {"rdma/hca": "1"} for kind in ("capacity", "allocatable")}
    cluster.api.patch(path_of("nodes", "", machine, "status"), {"status": devices})
    data, results = add_claim(cluster, "data"), add_claim(cluster, "results")
    for folder in (data, results):
        (folder / "private").touch(0o600)
        os.chown(folder / "private", 2000, 2000)
    grant(cluster, "alice")
    template = cluster.shared / "pod.yaml"
    template.write_text("spec: {hostNetwrok: true}")
    error = error_of(submit(cluster, f"--pod-template={template}", "train.py", user="alice"))
    assert "unknown field" in error and "hostNetwrok" in error and not objects(cluster)

    template.write_text("spec: {securityContext: {supplementalGroups: [3000]}}")
    path = script(cluster, "import os\nprint('seen', os.getgroups(), os.access('/data', os.W_OK))")
    done = submit(
        *(cluster, "--volume=data:/data:ro", "--volume=results:/results", f"--pod-template={template}"),
        *("--resource=rdma/hca=1", "--toleration=pool=training:NoSchedule", "--pod-label=team=a"),
        *("--node-selector=kubernetes.io/arch=arm64", "--pod-annotation=k8s.v1.cni.cncf.io/networks=a,b"),
        *("--advertise=eth0", "--net-address=10.244.0.0/16", path),
        user="alice",
    )
    assert done.returncode == 0, done.stderr
    assert result(cluster, "train") == "Complete", cluster.describe()
    assert "seen [3000] False" in output(cluster, "node")
    for found in ((folder / "private").stat() for folder in (data, results)):
        assert (found.st_uid, found.st_gid, found.st_mode & 0o7777) == (2000, 2000, 0o600)
    assert [pod["spec"]["nodeName"] for pod in cluster.list("pods", "team=a")] == [machine] * 3
    [node] = pods(cluster, "node")
    assert node["status"]["qosClass"] == "Burstable"
    assert node["spec"]["containers"][0]["resources"]["limits"] == {"rdma/hca": "1"}
    assert node["metadata"]["annotations"]["k8s.v1.cni.cncf.io/networks"] == "a,b"


def test_plain_job_whose_init_container_fetches_the_launcher_runs(cluster: Cluster) -> None:
    cluster.add_nodes(1)
    level = "pod-security.kubernetes.io/enforce=privileged"
    cluster.kubectl("label", "--overwrite", "namespace", cluster.namespace, level)
    cluster.kubectl("create", "serviceaccount", "reader")
    grant(cluster, "alice")
    script(cluster, "import os\nprint('seen', os.getuid(), os.environ['LIMIT'])")
    (cluster.shared / "run.sh").write_text("python -m torch.distributed.run /code/script.py")
    (cluster.shared / "job.yaml").write_text(f"""
        apiVersion: batch/v1
        kind: Job
        metadata: {{name: plain}}
        spec:
          template:
            spec:
              restartPolicy: OnFailure
              serviceAccountName: reader
              volumes: [{{name: code, emptyDir: {{}}}}]
              initContainers:
              - name: fetch
                image: {IMAGE}
                command: [cp, {SHARED}/run.sh, {SHARED}/script.py, /code]
                volumeMounts: &mounts [{{name: code, mountPath: /code}}]
              containers:
              - name: main
                image: {IMAGE}
                command: [sh, /code/run.sh]
                securityContext: {{privileged: true}}
                env: [{{name: LIMIT, value: 12:30:00}}]
                volumeMounts: *mounts
    """)
    cluster.kubectl("create", "--dry-run=server", "-f", "job.yaml")
    done = cluster.keepstep(
        "submit", "kubernetes", "--name=train", "--pod-template=job.yaml", "/code/run.sh", user="alice"
    )
    assert done.returncode == 0, done.stderr
    assert result(cluster, "train") == "Complete", cluster.describe()
    assert "seen 0 12:30:00" in output(cluster, "node")
    cluster.kubectl(
        "auth", "can-i", "patch", "jobs/train-nodes", f"--as=system:serviceaccount:{cluster.namespace}:reader"
    )


def test_queued_job_leaves_its_size_and_suspension_to_the_queue(cluster: Cluster) -> None:
    [machine] = cluster.add_nodes(1)
    path = script(cluster, f"import os, time\nwhile not os.path.exists('{SHARED}/exit'): time.sleep(0.1)")
    done = submit(cluster, "--queue=team", "--spare-nodes=1", path, wait="1s")
    assert done.returncode == 0 and "stays in queue team" in done.stderr, done.stderr
    cluster.wait_for(lambda: "is admitted" in output(cluster, "controller"), "the controller")
    assert not pods(cluster, "node")
    suspend_nodes(cluster, False)
    cluster.wait_for(lambda: "worker 0 started" in output(cluster, "node"), "the worker")

    Training(cluster).post("/api/drains", node=machine)
    cluster.wait_for(lambda: "Kueue would stop a Job" in output(cluster, "controller"), "the warning")
    (cluster.shared / "exit").touch()

    # The spare's pod is still pending. Only a finished Job returns its quota.
    assert (result(cluster, "train"), result(cluster, "train-nodes")) == ("Complete", "Failed")
    spec = cluster.get("jobs", "train-nodes")["spec"]
    assert (spec["parallelism"], spec["suspend"]) == (2, False)


def test_gpu_test_without_gpus_leaves_one_archive_of_all_nodes(cluster: Cluster) -> None:
    cluster.add_nodes(2)
    results = add_claim(cluster, "results")
    submit(
        cluster, "--nodes=2", "--volume=results:/results", "keepstep", "doctor", "--gpu", "--log-dir=/results"
    )
    assert result(cluster, "train") == "Failed", cluster.describe()
    assert "found 0 visible NVIDIA GPUs" in output(cluster, "node"), cluster.describe()
    assert {"node-0/versions.json", "node-1/versions.json"} <= set(archived_files(results))
