"""What a machine says of its devices and its kernel at a failure, from a tool that answers, fails, hangs or is not there."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from keepstep.agent.diagnostics import host_dump


def devices(
    folder: Path, monkeypatch: pytest.MonkeyPatch, script: str, deadline_s: float = 10.0
) -> tuple[str, str]:
    """With this `nvidia-smi` in front of the path."""
    tool = folder / "nvidia-smi"
    tool.write_text(f"#!/bin/sh\n{script}\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
    return asyncio.run(host_dump.devices(deadline_s))


def test_what_the_tool_says_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text, source = devices(tmp_path, monkeypatch, 'echo "asked $1"; echo "GPU Current Temp : 71 C"')
    assert text == "asked -q\nGPU Current Temp : 71 C\n" and source == "nvidia-smi -q"


def test_a_tool_that_fails_is_quoted_with_its_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lost GPU is told on stderr, and that is the evidence."""
    text, source = devices(tmp_path, monkeypatch, 'echo "Unable to determine the device handle" >&2; exit 15')
    assert "Unable to determine the device handle" in text and source == "nvidia-smi failed (15)"


def test_a_tool_that_hangs_is_ended_at_the_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As it does when the driver does."""
    started_s = time.monotonic()
    text, source = devices(tmp_path, monkeypatch, f"echo $$ > {tmp_path}/pid; exec sleep 60", deadline_s=0.5)
    assert text == "" and source == "nvidia-smi did not answer within 0.5 s"
    assert time.monotonic() - started_s < 20
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists(), "nothing of it is left"


def test_a_flood_is_cut(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text, _ = devices(tmp_path, monkeypatch, "head -c 2000000 /dev/zero | tr '\\0' x")
    assert len(text) == host_dump.MAX_DEVICE_BYTES


def test_a_machine_without_the_tool_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert asyncio.run(host_dump.devices(1.0)) == ("", "no nvidia-smi: no device readings")


def test_only_kernel_lines_of_the_time_in_question_are_notable() -> None:
    def at(age_s: float, text: str) -> str:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(1e9 - age_s)) + f" {text}"

    old, near, plain = at(3600, "NVRM: Xid 79"), at(20, "NVRM: Xid 48"), at(10, "eth0: link becomes ready")
    without_time = "NVRM: Xid 13"
    assert host_dump.notable([old, near, plain, without_time], 1e9 - host_dump.RECENT_S) == [near]
