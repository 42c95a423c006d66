"""Host diagnostics: nvidia-smi, the kernel log and the host snapshot."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from pathlib import Path

import pytest

from keepstep.agent.diagnostics import host_dump


def devices(
    folder: Path, monkeypatch: pytest.MonkeyPatch, script: str, deadline_s: float = 10.0
) -> tuple[str, str]:
    """Read the devices with `script` standing in for `nvidia-smi`."""
    tool = folder / "nvidia-smi"
    tool.write_text(f"#!/bin/sh\n{script}\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
    return asyncio.run(host_dump.devices(deadline_s))


def test_nvidia_smi_output_is_returned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text, source = devices(tmp_path, monkeypatch, 'echo "asked $1"; echo "GPU Current Temp : 71 C"')
    assert text == "asked -q\nGPU Current Temp : 71 C\n" and source == "nvidia-smi -q"


def test_nvidia_smi_failure_includes_stderr_and_exit_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """nvidia-smi reports a lost GPU on stderr."""
    text, source = devices(tmp_path, monkeypatch, 'echo "Unable to determine the device handle" >&2; exit 15')
    assert "Unable to determine the device handle" in text and source == "nvidia-smi failed (15)"


@pytest.mark.slow
def test_hung_nvidia_smi_is_killed_at_the_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """nvidia-smi hangs when the driver does."""
    text, source = devices(tmp_path, monkeypatch, f"echo $$ > {tmp_path}/pid; exec sleep 600", deadline_s=0.5)
    assert text == "" and source == "nvidia-smi timed out after 0.5 s"
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists(), "the process is still running"


def test_nvidia_smi_output_is_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text, _ = devices(tmp_path, monkeypatch, "head -c 2000000 /dev/zero | tr '\\0' x")
    assert len(text) == host_dump.MAX_DEVICE_BYTES


def test_missing_nvidia_smi_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert asyncio.run(host_dump.devices(1.0)) == ("", "no nvidia-smi: no device readings")


def test_old_and_undated_kernel_lines_are_not_notable() -> None:
    def at(age_s: float, text: str) -> str:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(1e9 - age_s)) + f" {text}"

    old, near, plain = at(3600, "NVRM: Xid 79"), at(20, "NVRM: Xid 48"), at(10, "eth0: link becomes ready")
    without_time = "NVRM: Xid 13"
    assert host_dump.notable([old, near, plain, without_time], 1e9 - host_dump.RECENT_S) == [near]


def test_recent_hardware_errors_in_kernel_records_are_notable() -> None:
    xid = "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus"
    records = [(1.0, "Out of memory: Killed"), (5000.0, xid), (5001.0, "usb 1-1: new device")]
    lines = [
        host_dump._kernel_line(f"6,1,{int(at * 1e6)},-;{text}\n X=y".encode(), 0.0) for at, text in records
    ]
    assert [line[20:] for line in host_dump.notable(lines, since_s=4000.0)] == [xid]
    assert len(host_dump.notable(lines)) == 2


def test_kernel_lines_include_the_latest_message(monkeypatch: pytest.MonkeyPatch) -> None:
    kernel, kmsg = socket.socketpair(type=socket.SOCK_SEQPACKET)  # one record per read, like /dev/kmsg
    with kernel, monkeypatch.context() as patch:
        kernel.send(b"6,1,100,-;first\n")
        kernel.send(b"6,2,200,-;latest\n SUBSYSTEM=pci\n")
        kmsg.setblocking(False)
        patch.setattr(os, "open", lambda path, flags: kmsg.detach())
        lines, why = host_dump.kernel_lines()
    assert [line.split()[-1] for line in lines] == ["first", "latest"] and not why


def test_host_snapshot_includes_total_memory() -> None:
    assert host_dump.host()["memory"]["MemTotal"].endswith("kB")


def test_host_snapshot_omits_sources_that_cannot_be_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """/proc is empty, one thermal zone has no reading, another has an invalid one and a directory is missing."""
    root = tmp_path / "root"
    for number, reading in enumerate(("41000", None, "N/A")):
        zone = root / f"sys/class/thermal/thermal_zone{number}"
        zone.mkdir(parents=True)
        (zone / "type").write_text("cpu")
        if reading is not None:
            (zone / "temp").write_text(reading)
    monkeypatch.setattr(host_dump, "Path", lambda path: root / path.lstrip("/"))

    snapshot = host_dump.host(tmp_path / "missing", tmp_path)

    assert set(snapshot) == {"load", "cores", "memory", "heat_celsius", "room"}
    assert snapshot["memory"] == {}
    assert snapshot["heat_celsius"] == {"thermal_zone0 cpu": 41.0}
    assert list(snapshot["room"]) == [str(tmp_path)]
