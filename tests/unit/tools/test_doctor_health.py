"""`keepstep doctor --gpu` records the state of its nodes, and stops at the first fabric error."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
import threading
from dataclasses import asdict, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from keepstep.core.events import OTHERS, SignalSeen
from keepstep.ledger.rundir import new_token
from keepstep.tools.doctor.gpu import gpu_plan, gpu_runs, gpu_watch, machine, node_results
from keepstep.tools.doctor.gpu.gpu_nodes import FabricError, GpuTestNodes
from keepstep.tools.doctor.gpu.node_results import GpuEvent, NodeReport
from keepstep.tools.doctor.gpu.time_limit import GpuTestLimit, poll
from tests.support.doctor_archive import archived_files
from tests.support.gpu_node import MockGpuNode
from tests.support.waiting import wait_until

REPORT = NodeReport(host="n0", cpus=16, memory_bytes=10**11, gaps={}, events=[])
# Two GPUs, and the kernel's log in a file.
DOCTOR = """
import pathlib, sys
from keepstep.cli.main import main
from keepstep.tools.doctor.gpu import gpu_nodes, gpu_watch
gpu_nodes.visible_gpus = lambda: 2
gpu_watch.KMSG = pathlib.Path(sys.argv.pop(1))
main()
"""
# In place of PyTorch, so the first job does nothing else.
JOB = """
import json, os, pathlib, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit("asked to end"))
pathlib.Path("environment.json").write_text(json.dumps(dict(os.environ)))
pathlib.Path("started").touch()
while not os.path.exists("error"):
    time.sleep(0.05)
sys.exit(pathlib.Path("error").read_text())
"""
SXID = "nvidia-nvswitch0: SXid (PCI:0000:05:00.0): 12028, Non-fatal, Link 32 egress non-posted PRIV error"
PEER_ERROR = "AcceleratorError: CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"


def event(kind="xid", code=None, severity="warn", time_s=0.0, **fields):
    signal = SignalSeen(node="n0", source="nvml", kind=kind, code=code, severity=severity, **fields)
    return GpuEvent.of_signal(signal, "fsdp", time_s)


class Doctor:
    """The real command on a mock of a node, once its first job runs."""

    def __init__(self, folder, process, node):
        self.folder = folder
        self.process = process
        self.node = node

    def fail_job(self, text):
        (self.folder / "draft").write_text(text)
        (self.folder / "draft").rename(self.folder / "error")

    def finish(self):
        output, self.progress = self.process.communicate(timeout=100)
        self.checks = {check["name"]: check for check in json.loads(output)["checks"]}
        self.files = archived_files(self.folder / "keepstep-runs")


@contextlib.contextmanager
def running_doctor(folder, *, has_kernel_log=True, has_lost_gpu=False, awaits_job=True, **environment):
    node = MockGpuNode(folder / "node")
    if has_lost_gpu:
        node.lose_gpu(1)
    (folder / "torch.py").write_text(JOB)
    kernel_log = node.kernel_log if has_kernel_log else folder / "missing"
    inherited = {name: value for name, value in os.environ.items() if name != "CUDA_VISIBLE_DEVICES"}
    with subprocess.Popen(
        [sys.executable, "-c", DOCTOR, kernel_log, "doctor", "--gpu", "--json"],
        cwd=folder,
        env=inherited | node.environment | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            if awaits_job:
                wait_until(
                    (folder / "started").exists, 90, "the job", ended=lambda: process.poll() is not None
                )
            yield Doctor(folder, process, node)
        finally:
            process.terminate()


@pytest.mark.slow
@pytest.mark.parametrize("error", ["Xid 145 on gpu1", "SXid 12028 on nvswitch0"])
def test_fabric_error_ends_the_job_and_the_test(tmp_path, error):
    with running_doctor(tmp_path) as doctor:
        if error.startswith("Xid"):
            doctor.node.send_xid(1, 145)
        else:
            doctor.node.log(SXID)
        doctor.finish()
    check = doctor.checks["gpu errors"]
    assert (doctor.process.returncode, check["outcome"]) == (1, "failed")
    assert check["found"].startswith(error) and "in the job unprotected" in check["found"]
    assert "administrator" in check["cure"] and doctor.checks["error sources"]["outcome"] == "ok"
    assert all("because of the fabric error" in doctor.checks[name]["found"] for name in gpu_plan.CHECKS)
    assert [name for name in doctor.files if name.endswith((".console.txt", ".stacks.txt"))] == [
        "unprotected.node-0.console.txt"
    ]
    assert "asked to end" in doctor.files["unprotected.node-0.console.txt"]
    assert json.loads(doctor.files["node-0/gpu-events.jsonl"])["name"] == error.partition(" on ")[0]


@pytest.mark.slow
def test_fabric_error_of_another_node_stops_node_0(tmp_path):
    submitted = {
        "KEEPSTEP_WORKER": "0",
        "KEEPSTEP_TOKEN": new_token(),
        "LOCAL_WORLD_SIZE": "1",
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "127.0.0.1",
    }
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    (tmp_path / "first/keepstep-runs").mkdir()
    (tmp_path / "second/keepstep-runs").symlink_to(tmp_path / "first/keepstep-runs")
    with (
        running_doctor(tmp_path / "first", awaits_job=False, RANK="0", **submitted) as first,
        running_doctor(tmp_path / "second", RANK="1", **submitted) as second,
    ):
        second.node.send_xid(1, 74)
        first.finish()
        assert second.process.wait(60) == 0
    assert first.checks["gpu errors"]["found"].startswith("Xid 74 on gpu1")
    assert "Xid 74" in first.files["node-1/gpu-events.jsonl"] and "node-0/gpu-events.jsonl" not in first.files
    assert "event.0" in first.files["node-1/after-unprotected/gpus.txt"]


@pytest.mark.slow
def test_cuda_error_over_nvlink_stops_a_test_that_can_read_no_xid(tmp_path):
    (tmp_path / "pynvml.py").write_text("raise ImportError")
    with running_doctor(tmp_path, has_kernel_log=False) as doctor:
        doctor.fail_job(PEER_ERROR)
        doctor.finish()
    sources = doctor.checks["error sources"]
    assert sources["outcome"] == "warning" and "pip install nvidia-ml-py" in sources["cure"]
    assert "not read from the kernel's log" in sources["found"] and "dmesg" in sources["cure"]
    errors = doctor.checks["gpu errors"]
    assert errors["outcome"] == "failed" and PEER_ERROR in errors["found"]


@pytest.mark.slow
def test_archive_has_the_allocation_and_the_state_after_a_job(tmp_path):
    slurm = {"SLURM_CPUS_PER_TASK": "3", "SLURM_JWT": "planted-1", "SLURM_EXPORT_ENV": "ALL,X=planted-2"}
    with running_doctor(tmp_path, **slurm) as doctor:
        doctor.node.send_xid(0, 45)
        doctor.fail_job("RuntimeError: a bug")
        doctor.finish()
    files = doctor.files
    assert "event.0" in files["node-0/after-unprotected/gpus.txt"]
    assert "event.0" not in files["node-0/gpus.txt"]
    assert files["node-0/after-unprotected/nvlink-errors.txt"].startswith("nvidia-smi nvlink --errorcounters")
    assert files["node-0/topology.txt"].startswith("nvidia-smi topo -m")
    for name in ("node-0/allocation.json", "node-0/after-unprotected/allocation.json"):
        assert json.loads(files[name])["affinity"] == sorted(os.sched_getaffinity(0))
    assert "SLURM_CPUS_PER_TASK=3" in files["node-0/variables.txt"] and "planted" not in str(files)
    errors = doctor.checks["gpu errors"]
    assert errors["outcome"] == "warning" and "Xid 45 on gpu0" in errors["found"]


@pytest.mark.slow
def test_lost_gpu_prevents_the_first_job(tmp_path):
    with running_doctor(tmp_path, has_lost_gpu=True, awaits_job=False) as doctor:
        doctor.finish()
    assert "the driver sends no events for GPUs [1]" in doctor.checks["error sources"]["found"]
    assert doctor.checks["gpu errors"]["found"].startswith("vanished on gpu1")
    assert not (tmp_path / "started").exists()


@pytest.mark.slow
def test_job_has_default_settings_whatever_the_user_has_set(tmp_path):
    with running_doctor(tmp_path, KEEPSTEP_SOURCES="none", CUDA_DEVICE_MAX_CONNECTIONS="1") as doctor:
        environment = json.loads((tmp_path / "environment.json").read_text())
        doctor.fail_job("RuntimeError: a bug")
        doctor.finish()
    changed = {"KEEPSTEP_SOURCES", "KEEPSTEP_DRILL_INTERVAL", "CUDA_DEVICE_MAX_CONNECTIONS"} & set(
        environment
    )
    assert not changed and doctor.checks["gpu errors"]["outcome"] == "ok"


@pytest.mark.slow
def test_warning_about_the_kills_precedes_the_first_job(tmp_path):
    with running_doctor(tmp_path) as doctor:
        doctor.fail_job("RuntimeError: a bug")
        doctor.finish()
    warning, first_job = doctor.progress.splitlines()[:2]
    assert "this test kills ranks" in warning and "Each kill waits" in warning
    assert "unprotected run" in first_job


@pytest.mark.parametrize(
    ("fields", "stops"),
    [
        *(({"code": code}, True) for code in (74, 94, 108, 137, 145)),
        ({"code": 79, "severity": "critical"}, True),
        ({"kind": "vanished", "severity": "critical"}, True),
        ({"kind": "sxid", "code": 12028}, True),
        ({"kind": "sxid", "code": 11012}, False),
        *(({"code": code}, False) for code in (31, 45, 63)),
        ({"code": 145, "severity": "info", "whose": OTHERS}, False),
        ({"kind": "clocks_thermal"}, False),
    ],
)
def test_only_errors_of_our_fabric_stop_the_test(fields, stops):
    assert event(**fields).stops_test == stops


def test_first_error_of_all_nodes_leads_the_check():
    late = replace(REPORT, events=[event(code=code, time_s=code) for code in range(144, 151)])
    early = replace(REPORT, events=[event(code=code, time_s=code) for code in (13, 31, 43, 94)])
    lines = node_results.gpu_errors([late, early], None).found.splitlines()
    assert lines[0] == "Xid 94 on n0 in the job fsdp" and lines[-1] == "The archive has 2 more."


@pytest.mark.parametrize(
    ("changes", "silent_nodes", "outcome"),
    [
        ({}, [], "ok"),
        ({"events": [event(code=145, whose=OTHERS)]}, [], "ok"),
        ({"gaps": {"kernel": "it needs permission"}}, [], "warning"),
        ({}, [1], "warning"),
    ],
)
def test_absence_of_errors_is_claimed_only_if_all_sources_were_read(changes, silent_nodes, outcome):
    check = node_results.gpu_errors([replace(REPORT, **changes)], None, silent_nodes=silent_nodes)
    assert check.outcome == outcome


def test_error_of_another_node_prevents_the_next_job(tmp_path):
    nodes = GpuTestNodes(tmp_path, GpuTestLimit(900))
    (nodes.folder / "messages/error-3").write_text(json.dumps(asdict(event(code=145))))
    with pytest.raises(FabricError), nodes.running(None):
        pytest.fail("the job has started")
    assert not (nodes.folder / "messages/start-0").exists()


def test_fabric_error_during_a_recovery_prevents_the_next_fault(tmp_path, monkeypatch):
    nodes = GpuTestNodes(tmp_path, limit := GpuTestLimit(900))
    plan = gpu_plan.GpuTestPlan(nodes=1, gpus_per_node=2)
    test = gpu_runs.GpuJobRunner(nodes, limit, plan, print, kills_wait=True)
    requests = nodes.folder / "faults.results"
    requests.mkdir()
    job = Mock(run_dir=nodes.folder / "faults", exit_code=None, incidents=list)
    workers = iter([0, 0, 0, 2, 2])

    def workers_of(job):
        if any(requests.iterdir()):
            (nodes.folder / "messages/error-0").write_text(json.dumps(asdict(event(code=145))))
        return {0: 1, 1: next(workers)}

    monkeypatch.setattr(gpu_runs, "_workers", workers_of)
    monkeypatch.setattr(test, "_committed", Mock(side_effect=itertools.count()))
    test._job_deadline_s = 60
    assert test._trial(job, "kill", 1).replaced == {1}
    with pytest.raises(FabricError):
        test._trial(job, "hang", 0)
    assert [request.name for request in requests.iterdir()] == ["kill-1"]


class FakeNvml:
    name = "nvml"
    gpus_without_events = []  # noqa: RUF012
    codes = ()

    def __init__(self, place):
        pass

    def close(self):
        pass

    def start(self):
        pass

    def poll(self, now_s):
        return [
            SignalSeen(node="n0", source="nvml", kind="xid", code=code, severity="warn")
            for code in self.codes
        ]


def watched(tmp_path, monkeypatch, source, wait=poll):
    monkeypatch.setattr(gpu_watch, "NvmlSource", source)
    monkeypatch.setattr(gpu_watch, "KMSG", tmp_path / "missing")
    errors = []
    with contextlib.closing(gpu_watch.GpuWatch(tmp_path / "log", errors.append)) as watch:
        watch.start()
        return watch.report(wait), errors


def test_flood_of_events_is_cut_but_hides_no_fabric_error(tmp_path, monkeypatch):
    class Flood(FakeNvml):
        codes = (*range(1000, 2000), 145, 145)

    report, errors = watched(tmp_path, monkeypatch, Flood)
    assert [error.name for error in errors] == ["Xid 145"]
    assert len(report.events) == len((tmp_path / "log").read_text().splitlines()) == 201


def test_consoles_of_all_running_jobs_are_read(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_watch, "NvmlSource", FakeNvml)
    monkeypatch.setattr(gpu_watch, "KMSG", tmp_path / "missing")
    with contextlib.closing(gpu_watch.GpuWatch(tmp_path / "log", Mock())) as watch:
        for name in ("fsdp", "hsdp", "graph"):
            (tmp_path / name).touch()
            watch.begin_job(name, tmp_path / name)
        watch.end_job("graph")
        (tmp_path / "fsdp").write_text(PEER_ERROR + "\n")
        watch.start()
        [seen] = watch.report(poll).events
    assert seen.stops_test and seen.job == "fsdp or hsdp"


def test_driver_that_hangs_or_sends_no_events_is_a_gap(tmp_path, monkeypatch):
    released = threading.Event()

    class Hanging(FakeNvml):
        def poll(self, now_s):
            released.wait()
            return []

    class Mute(FakeNvml):
        gpus_without_events = [1]  # noqa: RUF012

    hanging, _ = watched(tmp_path, monkeypatch, Hanging, wait=lambda condition, timeout_s: False)
    released.set()
    assert hanging.gaps["nvml"] == "it does not answer"
    assert watched(tmp_path, monkeypatch, Mute)[0].gaps["nvml"] == "the driver sends no events for GPUs [1]"


V2 = {
    "proc/self/cgroup": "0::/job/step\n",
    "sys/fs/cgroup/job/cpu.max": "50000 100000\n",
    "sys/fs/cgroup/job/memory.max": "4096\n",
    "sys/fs/cgroup/job/step/cpu.max": "max 100000\n",
    "sys/fs/cgroup/job/step/pids.max": "64\n",
}
V1 = {
    "proc/self/cgroup": "5:cpu,cpuacct:/job/step\n4:memory:/job\n3:cpuset:/job\n1:name=systemd:/\n",
    "sys/fs/cgroup/cpu/job/cpu.cfs_quota_us": "50000\n",
    "sys/fs/cgroup/cpu/job/cpu.cfs_period_us": "100000\n",
    "sys/fs/cgroup/cpu/job/step/cpu.cfs_quota_us": "-1\n",
    "sys/fs/cgroup/cpu/job/step/cpu.cfs_period_us": "100000\n",
    "sys/fs/cgroup/cpuset/job/cpuset.cpus": "0-3\n",
    "sys/fs/cgroup/memory/job/memory.limit_in_bytes": "4096\n",
}


@pytest.mark.parametrize("files", [V1, V2], ids=["v1", "v2"])
def test_limits_of_the_cgroup_and_its_ancestors_are_read(tmp_path, files):
    for name, text in files.items():
        Path(tmp_path, name).parent.mkdir(parents=True, exist_ok=True)
        Path(tmp_path, name).write_text(text)
    limits = {f"/{name}": text.strip() for name, text in files.items() if name.startswith("sys")}
    assert machine.allocation(tmp_path)["cgroups"] == limits
    assert machine.usable_cpus(tmp_path) == 0.5


def test_node_with_fewer_cpus_than_gpus_warns():
    assert node_results.allocation([REPORT], 8).outcome == "ok"
    check = node_results.allocation([REPORT, replace(REPORT, cpus=2)], 8)
    assert check.outcome == "warning" and check.found.startswith("2 CPUs and 100")
