"""The Prometheus, InfiniBand, Slurm and Kubernetes sources, with inputs in their real formats."""

from __future__ import annotations

import json
import os
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from keepstep.config.health import resolve_sources
from keepstep.config.settings import resolve
from keepstep.core.events import SignalSeen
from keepstep.core.policy.rules import PolicyAction
from keepstep.launcher import health_sources
from keepstep.monitor.source import NotHereError, Place, Source
from keepstep.monitor.sources.infiniband import InfinibandSource
from keepstep.monitor.sources.kubernetes import KubernetesSource
from keepstep.monitor.sources.prometheus import PrometheusSource
from keepstep.monitor.sources.slurm import SlurmSource
from keepstep.wire.transport.tls import TlsFiles
from tests.support.certificates import Authority
from tests.support.health_signals import actions, warnings

PLACE = Place("n0", 2)


@contextmanager
def http_server(text: dict[str, str], tls: TlsFiles | None = None, *, token: str = "") -> Iterator[str]:
    """Run an HTTP server that answers GET with `text[path]`, and requires `token` if one is set."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = text.get(self.path, "").encode()
            known = not token or self.headers["Authorization"] == f"Bearer {token}"
            self.send_response(403 if not known else 200 if body else 404)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *args: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tls.cert, tls.key)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http{'s' if tls else ''}://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


# ---- Prometheus -----------------------------------------------------------------------------------------

GPU_LABELS = (
    '{{gpu="{gpu}",UUID="GPU-{gpu}",device="nvidia{gpu}",modelName="NVIDIA H100 80GB HBM3",Hostname="x"}}'
)


def exported(gpu: int, **values: float) -> str:
    """Return the DCGM exporter's output for one GPU, with its metric types."""
    lines = []
    for name, value in values.items():
        kind = "counter" if name.endswith(("TOTAL", "COUNTER")) else "gauge"
        metric = f"DCGM_FI_DEV_{name}"
        lines.append(
            f"# HELP {metric} words\n# TYPE {metric} {kind}\n{metric}{GPU_LABELS.format(gpu=gpu)} {value}\n"
        )
    return "".join(lines)


def test_dcgm_metrics_trigger_the_same_rules_as_nvml() -> None:
    healthy = {
        "GPU_TEMP": 60, "SLOWDOWN_TEMP": 87, "MEMORY_TEMP": 70, "MEM_MAX_OP_TEMP": 95, "XID_ERRORS": 31,
        "ROW_REMAP_FAILURE": 0, "CLOCKS_EVENT_REASONS": 4, "PCIE_REPLAY_COUNTER": 3, "ECC_DBE_VOL_TOTAL": 1,
        "NVLINK_RECOVERY_ERROR_COUNT_TOTAL": 2, "NVLINK_CRC_DATA_ERROR_COUNT_TOTAL": 5, "SM_CLOCK": 1980,
    }  # fmt: skip
    no_xid = {
        name: value for name, value in healthy.items() if name != "XID_ERRORS"
    }  # this GPU has never had an Xid
    hot = healthy | {"GPU_TEMP": 88, "CLOCKS_EVENT_REASONS": 0x40, "NVLINK_CRC_DATA_ERROR_COUNT_TOTAL": 6}
    text: dict[str, str] = {}
    with http_server(text) as address:
        health_source = PrometheusSource(PLACE, f"{address}/metrics")
        health_source.start()
        polls = []
        for item, two in (
            (healthy, no_xid),
            (hot, no_xid),
            (hot, no_xid | {"XID_ERRORS": 94}),
            (hot, healthy),
        ):
            text["/metrics"] = exported(0, **item) + exported(1, **two) + exported(2, **hot)
            polls.append(list(health_source.poll(0.0)))
    assert warnings(polls[0]) == set()  # earlier Xids and error counts are ignored
    assert warnings(polls[1]) == {
        ("gpu0", "temperature"),
        ("gpu0", "clocks_thermal"),
        ("gpu0", "nvlink_errors"),
    }
    links = {item.device: item.value for item in polls[1] if item.kind == "nvlink_errors"}
    assert links == {"gpu0": 8.0, "gpu1": 7.0, "gpu2": 8.0}
    assert [(item.code, item.slot) for item in polls[2] if item.kind == "xid"] == [(94, 1)]
    assert {item.slot for item in polls[3] if item.device == "gpu2"} == {
        None
    }  # hot, but not used by this job
    assert sorted(set(actions(polls[1:]))) == [
        ("clocks-heat", PolicyAction.MIGRATE),
        ("others", PolicyAction.ALERT),
        ("temperature", PolicyAction.MIGRATE),
        ("xid-application", PolicyAction.IGNORE),
        ("xid-contained-error", PolicyAction.REBUILD),
    ]


def test_custom_metrics_become_signals_of_the_configured_kind(tmp_path: Path) -> None:
    file = tmp_path / "node.prom"
    health_source = PrometheusSource(
        PLACE, str(file), {"node_edac_uncorrectable_errors_total": "edac", "fan_rpm": "fan"}
    )
    health_source.start()
    polls = []
    for errors in (1, 2):
        file.write_text(
            "# TYPE node_edac_uncorrectable_errors_total counter\n"
            f'node_edac_uncorrectable_errors_total{{controller="0"}} {errors}\n'
            "# TYPE fan_rpm gauge\nfan_rpm 900\nfan_rpm_max NaN\nnode_load1 3\n"
        )
        polls.append([(s.kind, s.device, s.value, s.severity) for s in health_source.poll(0.0)])
    assert polls[0] == [("fan", "", 900.0, "info"), ("edac", "controller=0", 1.0, "info")]
    assert polls[1] == [("fan", "", 900.0, "info"), ("edac", "controller=0", 2.0, "warn")]
    file.write_text("<html>")
    with pytest.raises(ValueError):
        list(health_source.poll(0.0))


# ---- InfiniBand -----------------------------------------------------------------------------------------


def test_flapping_port_warns_but_unused_port_does_not(tmp_path: Path) -> None:
    def write(port: str, state: str, **counters: int) -> None:
        (tmp_path / port / "counters").mkdir(parents=True, exist_ok=True)
        (tmp_path / port / "state").write_text(state + "\n")
        for name, value in counters.items():
            (tmp_path / port / "counters" / name).write_text(f"{value}\n")

    health_source = InfinibandSource(PLACE, tmp_path)
    with pytest.raises(NotHereError, match="an InfiniBand or RoCE adapter"):
        health_source.start()
    write("mlx5_0/ports/1", "4: ACTIVE", link_downed=3, symbol_error=100, link_error_recovery=0)
    write("mlx5_1/ports/1", "1: DOWN", link_downed=0)
    health_source.start()
    polls = [list(health_source.poll(0.0))]
    write("mlx5_0/ports/1", "1: DOWN", link_downed=4, symbol_error=109)
    polls.append(list(health_source.poll(10.0)))
    write("mlx5_0/ports/1", "4: ACTIVE", symbol_error=119)
    polls.append(list(health_source.poll(20.0)))
    assert [warnings(poll) for poll in polls] == [
        set(),
        {("mlx5_0/1", "link_downed"), ("mlx5_0/1", "port_state")},
        {("mlx5_0/1", "symbol_error")},
    ]
    assert actions(polls) == []  # a single flap triggers no action
    write("mlx5_0/ports/1", "1: DOWN", link_downed=5)
    polls += [list(health_source.poll(30.0)) for _ in range(4)]
    assert actions(polls) == [("link-flaps", PolicyAction.DRAIN)]


# ---- Slurm ----------------------------------------------------------------------------------------------


@pytest.fixture
def scontrol(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Put an empty scontrol script on PATH, for the test to fill in."""
    command = tmp_path / "bin" / "scontrol"
    command.parent.mkdir()
    command.touch(0o755)
    monkeypatch.setenv("PATH", f"{command.parent}:{os.environ['PATH']}")
    return command


def test_slurm_drain_drains_the_node_and_reports_the_reason(scontrol: Path) -> None:
    health_source = SlurmSource(PLACE, "n17")
    polls = []
    for state in ("ALLOCATED", "MIXED+DRAIN", "DOWN*+NOT_RESPONDING", "IDLE+FAIL", "IDLE+PLANNED"):
        reason = (
            ""
            if state in ("ALLOCATED", "IDLE+PLANNED")
            else " Reason=fan 2 failed [root@2026-12-17T07:29:36]"
        )
        scontrol.write_text(
            f'#!/bin/sh\n[ "$4" = n17 ] || exit 1\necho "NodeName=n17 CPUTot=2 State={state} Weight=1{reason}"\n'
        )
        health_source.start()
        polls.append(list(health_source.poll(0.0)))
    assert [(item.severity, item.detail) for [item] in polls] == [
        ("info", "ALLOCATED"),
        ("warn", "MIXED+DRAIN: fan 2 failed"),
        ("warn", "DOWN*+NOT_RESPONDING: fan 2 failed"),
        ("warn", "IDLE+FAIL: fan 2 failed"),
        ("info", "IDLE+PLANNED"),
    ]
    assert actions(polls) == [("slurm-node", PolicyAction.DRAIN)]


STAMP = "[root@2026-12-17T07:29:36]"


@pytest.mark.parametrize(
    ("printed", "reason"),
    [
        (f"Reason=check: gpu=5 errors=2 swap it {STAMP}", "check: gpu=5 errors=2 swap it"),
        (f"Reason=bad [gpu2] State=x {STAMP} Comment=rack 4 Extra=a", "bad [gpu2] State=x"),
        (f"Reason=ask [ops@example.org] first {STAMP} NewField=1", "ask [ops@example.org] first"),
        (f"Reason=first line {STAMP}        then port=2 Comment=rack 4", "first line then port=2"),
        ("Reason=no author temp=91 [dimm3] InstanceId=i-1", "no author temp=91 [dimm3]"),
        ("Comment=last Reason=fan", ""),
    ],
)
def test_slurm_reason_is_reported_whole(scontrol: Path, printed: str, reason: str) -> None:
    scontrol.write_text(f'#!/bin/sh\necho "NodeName=n17 State=IDLE+DRAIN Weight=1 {printed}"\n')
    [signal] = SlurmSource(PLACE, "n17").poll(0.0)
    assert signal.detail == f"IDLE+DRAIN: {reason}".removesuffix(": ")


def test_scontrol_times_out_and_unknown_node_disables_the_source(
    scontrol: Path,
) -> None:
    health_source = SlurmSource(PLACE, "n17", timeout_s=0.05)
    scontrol.write_text("#!/bin/sh\nexec sleep 600\n")
    health_source.start()  # a timeout at startup is not fatal
    with pytest.raises(TimeoutError, match="did not answer within"):
        list(health_source.poll(0.0))
    scontrol.write_text("#!/bin/sh\necho 'Node n17 not found' >&2\nexit 1\n")
    with pytest.raises(NotHereError, match=r"a Slurm cluster that includes n17 .Node n17 not found"):
        SlurmSource(PLACE, "n17").start()


# ---- Kubernetes -----------------------------------------------------------------------------------------


def node_object(*taints: str, **conditions: str) -> str:
    spec = {"taints": [dict(zip(("key", "effect"), taint.split(":"), strict=True)) for taint in taints]}
    found = [{"type": name, "status": status, "reason": "Because"} for name, status in conditions.items()]
    return json.dumps({"kind": "Node", "spec": spec if taints else {}, "status": {"conditions": found}})


def test_cordon_drains_the_node_but_permanent_taints_do_not() -> None:
    permanent, cordon = "nvidia.com/gpu:NoSchedule", "node.kubernetes.io/unschedulable:NoSchedule"
    pressure = "node.kubernetes.io/memory-pressure:NoSchedule"
    text = {"/node": node_object(permanent, Ready="True", MemoryPressure="False")}
    with http_server(text) as address:
        health_source = KubernetesSource(PLACE, f"{address}/node")
        health_source.start()
        polls = [list(health_source.poll(0.0))]
        text["/node"] = node_object(permanent, pressure, Ready="True", MemoryPressure="True")
        polls.append(list(health_source.poll(0.0)))
        text["/node"] = node_object(permanent, cordon, Ready="Unknown", MemoryPressure="False")
        polls.append(list(health_source.poll(0.0)))
    assert warnings(polls[0]) == set()
    assert warnings(polls[1]) == {("MemoryPressure", "condition")}
    assert warnings(polls[2]) == {(cordon, "taint"), ("Ready", "condition")}
    assert actions(polls[:2]) == [("others", PolicyAction.ALERT)]
    assert ("kubernetes-node", PolicyAction.DRAIN) in actions(polls)


def node_polls(folder: Path, *nodes: str) -> list[list[SignalSeen]]:
    health_source, polls = KubernetesSource(PLACE, str(folder / "node.json")), []
    for node in nodes:
        (folder / "node.json").write_text(node, encoding="utf-8-sig")
        polls.append(list(health_source.poll(0.0)))
    return polls


def test_soft_taint_does_not_drain_but_the_autoscalers_removal_does(tmp_path: Path) -> None:
    soft, hard = (
        "DeletionCandidateOfClusterAutoscaler:PreferNoSchedule",
        "ToBeDeletedByClusterAutoscaler:NoSchedule",
    )
    polls = node_polls(tmp_path, node_object(), node_object(soft), node_object(soft, hard), node_object())
    assert [warnings(poll) for poll in polls] == [set(), set(), {(hard, "taint")}, set()]
    assert actions(polls) == [("kubernetes-node", PolicyAction.DRAIN)]
    assert [(item.device, item.detail) for item in polls[3]] == [(hard, "removed")]


@pytest.mark.parametrize(
    ("condition", "warns_when"),
    [
        ("Ready", ["False", "Unknown"]),
        ("AcceleratedHardwareReady", ["False", "Unknown"]),
        ("GpuHealthy", ["False", "Unknown"]),
        ("KernelDeadlock", ["True"]),
        ("NetworkUnavailable", ["True"]),
        ("ContainerRuntimeUnhealthy", ["True"]),
        ("GpuNotReady", ["True"]),
        ("EtcdIsVoter", []),
    ],
)
def test_condition_warns_in_its_own_direction(tmp_path: Path, condition: str, warns_when: list[str]) -> None:
    states = ("True", "False", "Unknown")
    polls = node_polls(tmp_path, *(node_object(**{condition: state}) for state in states))
    assert [state for state, poll in zip(states, polls, strict=True) if warnings(poll)] == warns_when
    assert {action for _, action in actions(polls)} <= {PolicyAction.ALERT}


def test_strict_tls_can_be_turned_off_without_trusting_other_authorities(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def as_in_python_3_13(create: Any = ssl.create_default_context, **options: Any) -> Any:
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    def poll(address: str, setting: str) -> list[SignalSeen]:
        (tmp_path / "keepstep.toml").write_text(f'[sources.kubernetes]\nurl = "{address}/node"\n{setting}')
        options = resolve_sources(resolve({}, {}, tmp_path))
        return list(health_sources._source("kubernetes", options, PLACE, tmp_path).poll(0.0))

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    monkeypatch.setattr(health_sources, "KubernetesSource", partial(KubernetesSource, account=tmp_path))
    old = Authority(tmp_path / "old")  # its certificate has no key usage extension
    (tmp_path / "token").write_text("a-token")
    (tmp_path / "ca.crt").write_bytes(old.certificate.read_bytes())
    with http_server({"/node": node_object(Ready="True")}, old.issue("api")) as address:
        with pytest.raises(OSError, match="set strict_tls = false"):
            poll(address, "")
        assert [item.device for item in poll(address, "strict_tls = false")] == ["Ready"]
        (tmp_path / "ca.crt").write_bytes(Authority(tmp_path / "other", "other").certificate.read_bytes())
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            poll(address, "strict_tls = false")


def test_node_is_read_with_the_pods_service_account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("NODE_NAME", "KUBERNETES_SERVICE_HOST"):
        monkeypatch.delenv(name, raising=False)
    authority = Authority(tmp_path / "authority", has_key_usage=True)
    account = tmp_path / "account"
    account.mkdir()
    (account / "token").write_text("a-token\n")
    (account / "ca.crt").write_bytes(authority.certificate.read_bytes())
    with pytest.raises(NotHereError, match="a Kubernetes pod"):
        KubernetesSource(PLACE, account=account).start()
    text = {"/api/v1/nodes/n17": node_object(Ready="True")}
    with http_server(text, authority.issue("api"), token="a-token") as address:
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", address.rpartition(":")[2])
        with pytest.raises(NotHereError, match="NODE_NAME"):
            KubernetesSource(PLACE, account=account).start()
        monkeypatch.setenv("NODE_NAME", "n17")
        health_source = KubernetesSource(PLACE, account=account)
        health_source.start()
        assert [(item.device, item.severity) for item in health_source.poll(0.0)] == [("Ready", "info")]
        (account / "token").write_text("another")  # not authorized to read nodes
        with pytest.raises(NotHereError, match=r"permission to read the node n17 .*403"):
            KubernetesSource(PLACE, account=account).start()


@pytest.mark.parametrize("health_source", [PrometheusSource(PLACE, ""), KubernetesSource(PLACE, "/none")])
def test_unconfigured_source_is_unavailable_and_missing_file_fails_the_poll(health_source: Source) -> None:
    if isinstance(health_source, PrometheusSource):
        with pytest.raises(NotHereError, match="url or file"):
            health_source.start()
    else:
        health_source.start()
        with pytest.raises(OSError):
            list(health_source.poll(0.0))
