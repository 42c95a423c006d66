"""The host source, and the spool directory for site-specific checks."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import psutil
import pytest

from keepstep.core.events import OTHERS
from keepstep.monitor.source import Place
from keepstep.monitor.sources.host import HostSource
from keepstep.monitor.sources.spool import MAX_FILE_BYTES, SpoolSource


def test_host_reports_memory_disk_pressure_and_large_clock_jumps(tmp_path: Path) -> None:
    offsets = iter([100.0, 100.1, 103.1])
    pressure = tmp_path / "memory"
    pressure.write_text(
        "some avg10=50.00 avg60=0.00 avg300=0.00 total=1\nfull avg10=35.00 avg60=0 avg300=0 total=1\n"
    )
    health_source = HostSource(
        Place("n1"), (tmp_path, tmp_path / "gone"), pressure=pressure, offset_s=lambda: next(offsets)
    )
    health_source.start()
    first = {s.kind: s for s in health_source.poll(0.0)}
    assert 0 < (first["memory_used"].value or 0) < 1
    assert (first["memory_pressure"].value, first["memory_pressure"].severity) == (0.35, "warn")
    assert first["disk_used"].device == str(tmp_path)
    assert "clock_jump" not in first
    second = {s.kind: s for s in health_source.poll(5.0)}
    assert round(second["clock_jump"].value or 0, 6) == 3.0


def test_full_disk_and_sensor_at_its_limit_warn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def sensor(label: str, current: float, critical: float | None) -> SimpleNamespace:
        return SimpleNamespace(label=label, current=current, high=50.0, critical=critical)

    sensors = {
        "coretemp": [sensor("Core 0", 101.0, 100.0), sensor("Core 1", 99.0, 100.0)],
        "nvme": [sensor("", 90.0, None)],  # skipped, because it has no critical limit
    }
    shares = iter([94.0, 96.0, 99.5])
    monkeypatch.setattr(psutil, "sensors_temperatures", lambda: sensors)
    monkeypatch.setattr(psutil, "disk_usage", lambda folder: SimpleNamespace(percent=next(shares)))
    health_source = HostSource(Place("n1"), (tmp_path,))
    health_source.start()
    polls = [list(health_source.poll(at_s)) for at_s in (0.0, 5.0, 10.0)]
    disks = [(s.value, s.severity) for poll in polls for s in poll if s.kind == "disk_used"]
    assert disks == [(0.94, "info"), (0.96, "warn"), (0.995, "critical")]
    heat = [(s.device, s.value, s.limit, s.severity) for s in polls[0] if s.kind == "temperature"]
    assert heat == [("coretemp/Core 0", 101.0, 100.0, "warn"), ("coretemp/Core 1", 99.0, 100.0, "info")]


def drop(folder: Path, name: str, body: object) -> None:
    (folder / f".{name}").write_text(json.dumps(body))
    (folder / f".{name}").rename(folder / f"{name}.json")


def test_reports_are_read_in_order_and_deleted(tmp_path: Path) -> None:
    folder = tmp_path / "health" / "n1"
    health_source = SpoolSource(Place("n1", slots=4), folder)
    health_source.start()
    assert folder.stat().st_mode & 0o077 == 0
    drop(folder, "1", {"kind": "nhc", "gpu": 3, "severity": "critical", "detail": "fan 2 failed"})
    drop(folder, "2", {"kind": "nhc", "gpu": 7, "value": 3})
    (folder / ".half").write_text('{"kind"')  # not renamed yet
    first, second = health_source.poll(0.0)
    assert (first.source, first.kind, first.slot, first.device, first.severity) == (
        "report", "nhc", 3, "gpu3", "critical",
    )  # fmt: skip
    assert (second.slot, second.value, second.severity) == (None, 3.0, "info")
    assert second.whose == OTHERS  # no slot uses that GPU
    assert [p.name for p in folder.iterdir()] == [".half"]
    assert list(health_source.poll(1.0)) == []


def test_invalid_files_are_reported_and_kept_without_blocking(tmp_path: Path) -> None:
    health_source = SpoolSource(Place("n1"), tmp_path)
    health_source.start()
    secret = tmp_path / "secret"
    secret.write_text('{"kind": "stolen"}')
    (tmp_path / "1.json").symlink_to(secret)
    os.mkfifo(tmp_path / "2.json")
    (tmp_path / "3.json").write_text("x" * (MAX_FILE_BYTES + 1))
    (tmp_path / "4.json").write_text("[" * 50_000)
    drop(tmp_path, "5", {"kind": "nhc", "node": "another"})
    drop(tmp_path, "6", {"kind": "nhc", "severity": "dreadful"})
    drop(tmp_path, "7", {"kind": "good"})
    found = list(health_source.poll(0.0))
    assert [s.kind for s in found] == ["unreadable"] * 6 + ["good"]
    assert {s.severity for s in found[:6]} == {"warn"}
    assert sorted(p.name for p in tmp_path.iterdir()) == [
        *(f"{n}.json.unreadable" for n in range(1, 7)),
        "secret",
    ]
    assert list(health_source.poll(1.0)) == []


@pytest.mark.slow
def test_health_report_command_writes_to_the_spool_without_a_controller(tmp_path: Path) -> None:
    health_source = SpoolSource(Place("n1", slots=2), tmp_path)
    health_source.start()
    line = [
        "health",
        "report",
        "--dir",
        str(tmp_path),
        "--gpu",
        "1",
        "--kind",
        "my-check",
        "--detail",
        "slow",
    ]
    subprocess.run([sys.executable, "-m", "keepstep", *line], check=True, timeout=60)
    (found,) = health_source.poll(0.0)
    assert (found.kind, found.slot, found.severity, found.detail) == ("my-check", 1, "warn", "slow")
    wrong = subprocess.run(
        [sys.executable, "-m", "keepstep", *line, "--severity", "loud"],
        timeout=60, capture_output=True, text=True,
    )  # fmt: skip
    assert wrong.returncode == 2 and "severity must be info, warn, critical" in wrong.stderr


def test_directory_for_reports_is_made_once_the_quota_allows_it(tmp_path: Path) -> None:
    health_source = SpoolSource(Place("n1"), tmp_path / "health")
    with mock.patch("os.mkdir", side_effect=OSError(errno.EDQUOT, "quota")):
        health_source.start()
    assert not list(health_source.poll(0.0)) and (tmp_path / "health").is_dir()
