"""The NVML source with the real nvidia-ml-py binding and a fake libnvidia-ml.so.1 that reads GPU state from a
file.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.core.events import SignalSeen
from keepstep.core.policy.engine import AffectedRanks, PolicyEngine
from keepstep.core.policy.rules import Policy, PolicyAction
from keepstep.monitor.sources.nvml import READ_S, NvmlSource

HERE = Path(__file__).parent
# Runs in a subprocess, because the binding caches the first library it loads. Reads one state per line and
# prints the signals.
READER = f"""
import dataclasses, json, os, sys
from keepstep.core.devices import visible_devices
from keepstep.monitor.gpus import cards
from keepstep.monitor.sources.nvml import NvmlSource
from keepstep.monitor.source import NotHereError, Place
import pynvml
for name in os.environ.get("ABSENT", "").split():
    delattr(pynvml, name)
source = NvmlSource(Place("n0", int(os.environ.get("SLOTS", 2)), visible_devices(os.environ.get("VISIBLE"))))
now_s = 0.0
for line in sys.stdin:
    with open(os.environ["FAKE_NVML"], "w") as file:
        file.write("".join(f"{{name}} {{value}}\\n" for name, value in json.loads(line).items()))
    if not now_s:
        try:
            source.start()
        except NotHereError as error:
            sys.exit(f"requires {{error}}")
    now_s += {READ_S}
    print(json.dumps([dataclasses.asdict(one) for one in source.poll(now_s)]), flush=True)
    if os.environ.get("CARDS"):
        print(json.dumps([dataclasses.asdict(one) for one in cards()]), flush=True)
source.close()
"""


class Machine:
    """A subprocess that runs the source against GPU states set by the test."""

    def __init__(self, folder: Path, library: Path, **environment: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", READER],
            env={
                **os.environ,
                "LD_LIBRARY_PATH": str(library),
                "FAKE_NVML": str(folder / "gpus"),
                **environment,
            },
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def read(self, **state: int) -> list[SignalSeen]:
        assert self.process.stdin is not None and self.process.stdout is not None
        self.process.stdin.write(
            json.dumps({name.replace("_at_", "."): v for name, v in state.items()}) + "\n"
        )
        self.process.stdin.flush()
        line = self.process.stdout.readline()
        assert line, self.process.stderr and self.process.stderr.read()
        return [SignalSeen(**item) for item in json.loads(line)]


def gpu(number: int, **state: int) -> dict[str, int]:
    """Return the state entries for one GPU."""
    return {f"{number}_at_{name}": value for name, value in state.items()}


def event(number: int, device: int, kind: int, data: int) -> dict[str, int]:
    return {f"event_at_{number}": device * 10_000_000_000 + kind * 100_000 + data}


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("nvml")
    compile_library(folder / "libnvidia-ml.so.1")
    return folder


def compile_library(path: Path) -> None:
    """Compile the fake NVML library."""
    line = ["cc", "-shared", "-fPIC", "-w", "-o", str(path), str(HERE / "fake_nvml.c")]
    subprocess.run(line, check=True, timeout=60)


@pytest.fixture
def machine(tmp_path: Path, library: Path) -> Iterator[Machine]:
    found = Machine(tmp_path, library)
    yield found
    with found.process:
        found.process.kill()


def readings_of(signals: list[SignalSeen], device: str) -> dict[str, tuple[Any, ...]]:
    return {item.kind: (item.severity, item.value, item.limit) for item in signals if item.device == device}


def actions(readings: list[list[SignalSeen]]) -> list[tuple[str, PolicyAction]]:
    """Return the default policy's actions for a node with one rank on each of two slots."""
    engine = PolicyEngine(Policy())
    found = []
    for index, signals in enumerate(readings):
        for item in signals:
            ranks = () if item.slot is None else (item.slot,)
            decision = engine.judge(item, AffectedRanks(ranks=ranks, node_ranks=(0, 1)), index * READ_S)
            if decision is not None:
                engine.settle(decision, index * READ_S)
                found.append((decision.rule.name, decision.action))
    return found


HEALTHY = {
    "temperature": 60,
    "slowdown": 87,
    "field82": 70,
    "memory_max": 95,
    "rows_pending": 0,
    "rows_failed": 0,
    "sram_threshold": 0,
    "clocks": 0x4,
    "ecc_volatile": 0,
    "ecc_aggregate": 7,
    "link_recoveries": 1,
    "link_crc": 2,
    "replays": 40,
    "memory_used": 93,
}


@pytest.mark.slow
def test_old_binding_gives_all_other_readings(machine: Machine, tmp_path: Path, library: Path) -> None:
    absent = "nvmlDeviceGetTemperatureV nvmlDeviceGetMarginTemperature nvmlDeviceGetSramEccErrorStatus"
    expected = readings_of(machine.read(gpus=1, **gpu(0, **HEALTHY)), "gpu0")
    del expected["ecc_sram_threshold"]
    old = Machine(tmp_path, library, ABSENT=absent)
    with old.process:
        assert readings_of(old.read(gpus=1, **gpu(0, **HEALTHY)), "gpu0") == expected


def test_healthy_gpu_reports_only_info(machine: Machine) -> None:
    for _ in range(2):
        signals = machine.read(gpus=2, **gpu(0, **HEALTHY), **gpu(1, **HEALTHY))
    assert {item.severity for item in signals} == {"info"}
    assert {item.kind for item in signals} == set(NvmlSource.kinds) - {"xid", "vanished", "missing"}
    assert {(item.device, item.slot) for item in signals} == {
        *(("gpu0", 0), ("gpu0/memory", 0), ("gpu1", 1), ("gpu1/memory", 1))
    }
    assert readings_of(signals, "gpu1")["temperature"] == ("info", 60.0, 87.0)
    assert readings_of(signals, "gpu1/memory")["temperature"] == ("info", 70.0, 95.0)
    assert readings_of(signals, "gpu1")["memory_used"] == ("info", 0.93, None)
    assert readings_of(signals, "gpu1")["nvlink_errors"] == ("info", 6.0, None)  # summed over two links
    assert actions([signals] * 8) == []


def test_unsupported_readings_are_skipped(machine: Machine) -> None:
    signals = machine.read(gpus=1, **gpu(0, temperature=50))
    assert {item.kind: item.limit for item in signals} == {"temperature": None}


def test_sustained_temperature_over_the_limit_or_margin_migrates_the_rank(
    machine: Machine,
) -> None:
    hot = HEALTHY | {"temperature": 88}
    far = {"temperature": 88, "margin": 10}  # reports only a margin, no limit
    readings = [machine.read(gpus=2, **gpu(0, **hot), **gpu(1, **far)) for _ in range(4)]
    assert readings_of(readings[0], "gpu0")["temperature"] == ("warn", 88.0, 87.0)
    assert readings_of(readings[0], "gpu1")["temperature"] == ("info", 88.0, 98.0)
    assert actions(readings[:2]) == []
    assert actions(readings) == [("temperature", PolicyAction.MIGRATE)]
    near = machine.read(gpus=2, **gpu(0, **HEALTHY), **gpu(1, temperature=88, margin=0))
    assert readings_of(near, "gpu1")["temperature"] == ("warn", 88.0, 88.0)


@pytest.mark.parametrize(
    ("state", "kind", "rule"),
    [
        ({"rows_pending": 1}, "row_remap_pending", "row-remap-pending"),
        ({"rows_failed": 1}, "row_remap_failed", "row-remap-failed"),
        ({"sram_threshold": 1}, "ecc_sram_threshold", "sram-errors"),
        ({"clocks": 0x40}, "clocks_thermal", "clocks-heat"),
        ({"clocks": 0x20}, "clocks_thermal", "clocks-heat"),
    ],
)
def test_unhealthy_gpu_migrates_its_rank(
    machine: Machine, state: dict[str, int], kind: str, rule: str
) -> None:
    readings = [machine.read(gpus=2, **gpu(0, **HEALTHY), **gpu(1, **(HEALTHY | state))) for _ in range(4)]
    assert readings_of(readings[-1], "gpu1")[kind][1] == 1.0
    assert actions(readings) == [(rule, PolicyAction.MIGRATE)]


@pytest.mark.parametrize(
    ("name", "kind", "increase"),
    [
        ("ecc_volatile", "ecc_volatile", 1),
        ("ecc_aggregate", "ecc_aggregate", 1),
        ("link_recoveries", "nvlink_errors", 1),
        ("link_crc", "nvlink_errors", 1),
        ("replays", "pcie_replays", 100),
    ],
)
def test_counter_warns_when_it_increases(machine: Machine, name: str, kind: str, increase: int) -> None:
    before = machine.read(gpus=1, **gpu(0, **HEALTHY))
    risen = machine.read(gpus=1, **gpu(0, **(HEALTHY | {name: HEALTHY[name] + increase})))
    still = machine.read(gpus=1, **gpu(0, **(HEALTHY | {name: HEALTHY[name] + increase})))
    assert [readings_of(item, "gpu0")[kind][0] for item in (before, risen, still)] == ["info", "warn", "info"]
    assert actions([before, risen, still]) == [("others", PolicyAction.ALERT)]


def test_driver_events_are_reported_as_xids(machine: Machine) -> None:
    healthy = {"gpus": 2, **gpu(0, **HEALTHY), **gpu(1, **HEALTHY)}
    machine.read(**healthy)
    events = {**event(0, 1, 0x8, 79), **event(1, 0, 0x2, 0), **event(2, 0, 0x8, 13)}
    first = [item for item in machine.read(**healthy, **events) if item.kind == "xid"]
    assert [(item.code, item.slot, item.severity) for item in first] == [
        *((79, 1, "critical"), (48, 0, "critical"), (13, 0, "warn"))
    ]
    drain = {**events, **event(3, 0, 0x8000, 4), **gpu(0, field230=4)}
    second = [item for item in machine.read(**healthy, **drain) if item.kind == "xid"]
    nothing = {**drain, **event(4, 0, 0x8, 154), **gpu(0, field230=0)}
    third = [item for item in machine.read(**healthy, **nothing) if item.kind == "xid"]
    assert [item.detail for item in (*second, *third)] == [
        "GPU recovery action changed to 0x4 (Drain and Reset)",
        "GPU recovery action changed to 0x0 (None)",
    ]
    assert actions([first, second, third]) == [
        ("xid-lost", PolicyAction.REBUILD),
        ("xid-suspect", PolicyAction.REBUILD),
        ("xid-application", PolicyAction.IGNORE),
        ("xid-drain", PolicyAction.MIGRATE),
        ("xid-recovered", PolicyAction.IGNORE),
    ]


def test_lost_gpu_is_reported_as_vanished_and_others_are_still_read(machine: Machine) -> None:
    machine.read(gpus=2, **gpu(0, **HEALTHY), **gpu(1, **HEALTHY))
    signals = machine.read(gpus=2, **gpu(0, lost=1), **gpu(1, **HEALTHY))
    assert readings_of(signals, "gpu0") == {"vanished": ("critical", None, None)}
    assert readings_of(signals, "gpu1")["temperature"][0] == "info"
    assert actions([signals]) == [("device-vanished", PolicyAction.REBUILD)]


def test_lost_gpu_does_not_block_events_from_others(machine: Machine) -> None:
    machine.read(gpus=2, **gpu(0, **HEALTHY), **gpu(1, **HEALTHY))
    signals = machine.read(gpus=2, **gpu(0, lost=1), **gpu(1, **HEALTHY), **event(0, 1, 0x8, 94))
    assert [(item.code, item.slot) for item in signals if item.kind == "xid"] == [(94, 1)]
    signals = machine.read(gpus=2, **gpu(0, lost=1), **gpu(1, **HEALTHY), **event(1, 1, 0x8, 95))
    assert [(item.code, item.slot) for item in signals if item.kind == "xid"] == [(95, 1)]


@pytest.mark.parametrize(
    ("settings", "slot"),
    [
        ({"SLOTS": "1"}, None),
        ({"VISIBLE": "0"}, None),
        ({"VISIBLE": ""}, None),
        ({"VISIBLE": "1,0"}, 0),
        ({"VISIBLE": "GPU-70,GPU-71"}, 1),
    ],
)
def test_signals_are_attributed_only_to_the_slot_that_uses_the_gpu(
    tmp_path: Path, library: Path, settings: dict[str, str], slot: int | None
) -> None:
    machine = Machine(tmp_path, library, **settings)
    try:
        unhealthy = HEALTHY | {"temperature": 99, "rows_failed": 1, "uuid": 71}
        state = {"gpus": 2, **gpu(0, **HEALTHY, uuid=70), **gpu(1, **unhealthy), **event(0, 1, 0x8, 79)}
        readings = [machine.read(**state) for _ in range(4)]
    finally:
        with machine.process:
            machine.process.kill()
    about = {(item.slot, item.severity) for item in readings[-1] if item.device == "gpu1"}
    if slot is None:
        assert about == {(None, "info")} and actions(readings) == []
    else:
        assert {where for where, _ in about} == {slot}
        assert {name for name, _ in actions(readings)} == {"xid-lost", "row-remap-failed", "temperature"}


def test_cards_come_from_the_driver_with_address_and_order(tmp_path: Path, library: Path) -> None:
    machine = Machine(tmp_path, library, CARDS="1")
    try:
        machine.read(gpus=2, **gpu(0, bus=0x18, uuid=70), **gpu(1, bus=0x3B, uuid=71))
        assert machine.process.stdout is not None
        assert json.loads(machine.process.stdout.readline()) == [
            {"index": 0, "bus": "0000:18:00", "uuid": "GPU-70"},
            {"index": 1, "bus": "0000:3b:00", "uuid": "GPU-71"},
        ]
    finally:
        with machine.process:
            machine.process.kill()


@pytest.mark.parametrize(
    ("gpus", "has_driver", "expected"),
    [
        (0, True, "requires an NVIDIA GPU"),
        (1, False, "requires the NVIDIA driver (NVML Shared Library Not Found)"),
    ],
)
def test_missing_driver_or_gpu_is_reported_in_one_line(
    tmp_path: Path, library: Path, gpus: int, has_driver: bool, expected: str
) -> None:
    machine = Machine(tmp_path, library if has_driver else tmp_path)
    _, errors = machine.process.communicate(json.dumps({"gpus": gpus}) + "\n", timeout=30)
    if not has_driver and "Not Found" not in errors:
        pytest.skip("this machine has a driver")
    assert errors.strip() == expected


def warnings(signals: list[SignalSeen]) -> set[tuple[str, str]]:
    return {(item.device, item.kind) for item in signals if item.severity != "info"}


def test_only_uncorrectable_row_remaps_warn(machine: Machine) -> None:
    machine.read(gpus=1, **gpu(0, **HEALTHY, rows_uncorrectable=2))
    assert (
        warnings(machine.read(gpus=1, **gpu(0, **HEALTHY, rows_uncorrectable=2, rows_correctable=1))) == set()
    )
    risen = machine.read(gpus=1, **gpu(0, **HEALTHY, rows_uncorrectable=3, rows_correctable=1))
    assert warnings(risen) == {("gpu0", "rows_uncorrectable")}


def test_blackwell_link_errors_are_counted(machine: Machine) -> None:
    fields = {"field208": 4, "field211": 0, "field215": 1}
    assert readings_of(machine.read(gpus=1, **gpu(0, **fields)), "gpu0") == {
        "nvlink_errors": ("info", 10.0, None)
    }
    for name in fields:
        fields[name] += 1
        assert warnings(machine.read(gpus=1, **gpu(0, **fields))) == {("gpu0", "nvlink_errors")}


def test_link_whose_counters_disappear_and_return_is_no_increase(machine: Machine) -> None:
    for links in (2, 1, 2):
        signals = machine.read(gpus=1, **gpu(0, **HEALTHY, links=links))
        assert readings_of(signals, "gpu0")["nvlink_errors"] == ("info", 6.0, None)


def test_gpu_that_the_driver_no_longer_lists_has_vanished(machine: Machine) -> None:
    first, second = gpu(0, **HEALTHY, uuid=70), gpu(1, **HEALTHY, uuid=71)
    machine.read(gpus=2, **first, **second)
    assert warnings(machine.read(gpus=0, **first, **second)) == set()
    signals = machine.read(gpus=1, **first)
    assert warnings(signals) == {("gpu1", "vanished")}
    assert actions([signals]) == [("device-vanished", PolicyAction.REBUILD)]


def test_gpu_that_stops_answering_only_alerts(machine: Machine) -> None:
    first, second = gpu(0, **HEALTHY), gpu(1, **HEALTHY)
    polls = [machine.read(gpus=2, **first, **state) for state in (second, {}, second, {}, {}, second)]
    assert [warnings(poll) for poll in polls] == [*[set()] * 4, {("gpu1", "missing")}, set()]
    assert readings_of(polls[-1], "gpu1")["missing"] == ("info", 0.0, None)
    assert actions(polls) == [("others", PolicyAction.ALERT)]


@pytest.mark.parametrize(
    ("error", "expected"), [(15, {("gpu0", "vanished")}), (999, {("gpu0", "missing")}), (4, set())]
)
def test_gpu_that_cannot_be_opened_does_not_stop_the_source(
    machine: Machine, error: int, expected: set[tuple[str, str]]
) -> None:
    signals = machine.read(gpus=2, **gpu(0, open_error=error), **gpu(1, **HEALTHY))
    assert warnings(signals) == expected
    assert readings_of(signals, "gpu1")["temperature"][0] == "info"
