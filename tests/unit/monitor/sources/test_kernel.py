"""The kernel log source reports each Xid once, among other lines and across rotation."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.core.events import UNKNOWN, SignalSeen
from keepstep.core.policy.engine import AffectedRanks, Decision, PolicyEngine
from keepstep.core.policy.rules import Policy, PolicyAction
from keepstep.monitor.readers import MAX_LINE_BYTES, FileLines
from keepstep.monitor.source import NotHereError, Place
from keepstep.monitor.sources.kernel import KernelSource

XID = "Dec  7 09:00:00 n1 kernel: [  12.5] NVRM: Xid (PCI:0000:3b:00): 79, pid=1234, name=python, GPU has fallen off the bus."


def source(tmp_path: Path) -> tuple[KernelSource, Path]:
    log, gpus = tmp_path / "kern.log", tmp_path / "gpus"
    for bus in ("0000:3b:00.0", "0000:18:00.0"):
        (gpus / bus).mkdir(parents=True)
    log.write_text("an old line\n" + XID + "\n")
    health_source = KernelSource(Place("n1", slots=2), log, gpus=gpus)
    health_source.start()
    return health_source, log


def add(log: Path, text: str) -> None:
    with log.open("a") as file:
        file.write(text)


def test_new_xid_is_reported_once_with_its_gpu(tmp_path: Path) -> None:
    health_source, log = source(tmp_path)
    assert list(health_source.poll(0.0)) == []
    add(log, "usb 1-1: new device\n" + XID + "\nNVRM: loading driver\nNVRM: Xid (PCI:bad): 79\n")
    (found,) = health_source.poll(1.0)
    assert (found.kind, found.code, found.slot, found.device, found.severity) == (
        "xid", 79, 1, "gpu1", "critical",
    )  # fmt: skip
    assert "fallen off the bus" in found.detail
    assert list(health_source.poll(2.0)) == []
    health_source.close()


def test_partial_line_is_held_until_complete(tmp_path: Path) -> None:
    health_source, log = source(tmp_path)
    add(log, XID[:70])
    assert list(health_source.poll(0.0)) == []
    add(log, XID[70:] + "\n")
    assert [s.code for s in health_source.poll(1.0)] == [79]
    health_source.close()


def test_rotation_neither_loses_nor_repeats_lines(tmp_path: Path) -> None:
    health_source, log = source(tmp_path)
    add(log, XID.replace(": 79,", ": 13,") + "\n")
    log.rename(tmp_path / "kern.log.1")  # rotated before the line was read
    assert [(s.code, s.severity) for s in health_source.poll(0.0)] == [(13, "warn")]
    assert list(health_source.poll(1.0)) == []  # for a while there is no file
    log.write_text(XID.replace(": 79,", ": 94,") + "\n")
    assert [s.code for s in health_source.poll(2.0)] == [94]
    log.write_text(XID.replace(": 79,", ": 9,") + "\n")  # copy-and-truncate: shorter than what was read
    assert [s.code for s in health_source.poll(3.0)] == [9]
    health_source.close()


def test_binary_and_overlong_lines_are_tolerated(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_bytes(b"")
    lines = FileLines(log)
    lines.open()
    with log.open("ab") as file:
        file.write(b"\xff\xfe\n" + b"x" * (3 * MAX_LINE_BYTES) + b"\nlast\n")
    found = list(lines.new())
    assert found[-1] == "last" and len(found) == 3 and max(map(len, found)) <= MAX_LINE_BYTES
    lines.close()


def test_unreadable_log_makes_the_source_unavailable(tmp_path: Path) -> None:
    health_source = KernelSource(Place("n1"), tmp_path / "none")
    with pytest.raises(NotHereError, match=r"permission to read .*none"):
        health_source.start()
    health_source.close()


def decided(signal: SignalSeen) -> Decision | None:
    """Return the default policy's decision for a node with one rank on each of two slots."""
    ranks = (0, 1) if signal.slot is None else (signal.slot,)
    return PolicyEngine(Policy()).judge(signal, AffectedRanks(ranks=ranks, node_ranks=(0, 1)), 0.0)


def test_other_jobs_gpu_is_ignored_and_unidentified_gpu_alerts(tmp_path: Path) -> None:
    health_source, log = source(tmp_path)
    health_source._place = Place("n1", 2, ("0",))  # GPU 1 is not the job's
    add(log, XID + "\n" + XID.replace("3b:00", "18:00") + "\n" + XID.replace("3b:00", "99:00") + "\n")
    foreign, ours, unknown = health_source.poll(0.0)
    assert (foreign.device, foreign.slot, foreign.severity) == ("gpu1", None, "info")
    assert decided(foreign) is None
    rebuilt, alerted = decided(ours), decided(unknown)
    assert rebuilt is not None and alerted is not None
    # Xid 79 affects the whole node.
    assert (rebuilt.did, rebuilt.ranks) == (PolicyAction.REBUILD, (0, 1)) and ours.slot == 0
    assert (alerted.did, alerted.ranks) == (
        PolicyAction.ALERT,
        (),
    ) and "cannot be mapped to a slot" in alerted.refused
    health_source.close()


def test_kernel_ring_buffer_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file replaces /dev/kmsg: a fake Xid in the real log could make a site's monitoring drain the node."""
    kmsg = tmp_path / "kmsg"
    add(kmsg, "4,1,100,-;NVRM: Xid (PCI:0000:99:00): 79, logged before the start\n")
    monkeypatch.setattr("keepstep.monitor.sources.kernel.KMSG", kmsg)
    health_source = KernelSource(Place("n1"), kmsg)
    health_source.start()
    add(kmsg, "6,2,200,-;nothing of interest\n")
    assert not list(health_source.poll(0.0))
    add(kmsg, "4,3,300,-;NVRM: Xid (PCI:0000:99:00): 13, graphics exception\n SUBSYSTEM=pci\n")
    (signal,) = health_source.poll(1.0)
    assert (signal.kind, signal.code) == ("xid", 13)
    assert "graphics exception" in signal.detail and "4,3,300" not in signal.detail
    assert not list(health_source.poll(2.0))
    health_source.close()


def test_machine_check_and_xid_of_an_unknown_gpu_are_reported(tmp_path: Path) -> None:
    health_source, log = source(tmp_path)
    add(log, "mce: [Hardware Error]: Machine check events logged\nNVRM: Xid (PCI:00000000:99:00): 154, x\n")
    check, xid = health_source.poll(0.0)
    assert check.kind == "machine_check" and check.slot is None
    assert (xid.code, xid.slot, xid.device, xid.whose) == (154, None, "00000000:99:00", UNKNOWN)
    health_source.close()


def read(tmp_path: Path, *lines: str) -> list[SignalSeen]:
    """Return the signals for lines that arrive in separate polls."""
    health_source, log = source(tmp_path)
    signals: list[SignalSeen] = []
    for line in lines:
        add(log, line + "\n")
        signals += health_source.poll(0.0)
    health_source.close()
    return signals


PREFIXES = ("", "[  81.25] ", "Mar  3 10:11:12 n1 kernel: ", "<4>[Tue Mar  3 10:11:12 2026] ", "4,77,8125,-;")
SPREAD = (
    "NVRM: The NVIDIA GPU 0000:3b:00.0",
    "NVRM: (PCI ID: 10de:2330) installed in this system has",
    "NVRM: fallen off the bus and is not responding to commands.",
)
LOST = "NVRM: GPU 0000:3b:00.0: GPU has fallen off the bus."


@pytest.mark.parametrize(
    "lines",
    [
        [LOST],
        ["NVRM: GPU 3B:00.0: GPU has fallen off the bus"],
        ["NVRM: GPU at 00000000:3b:00.0 has fallen off the bus.\r"],
        SPREAD,
        [SPREAD[0], "eth0: renamed", "NVRM: GPU at PCI:0000:18:00: GPU-1f2e", *SPREAD[1:]],
        ["NVRM: The NVIDIA GPU 0000:18:00.0", *SPREAD],
        ["\\x0a".join(SPREAD)],
        ["#012".join(SPREAD)],
        [XID, LOST],
    ],
)
def test_gpu_off_the_bus_is_reported_once_as_xid_79(lines: list[str], tmp_path: Path) -> None:
    for number, prefix in enumerate(PREFIXES):
        (signal,) = read(tmp_path / str(number), *(prefix + line for line in lines))
        assert (signal.kind, signal.code, signal.slot, signal.severity) == ("xid", 79, 1, "critical")
        assert "fallen off the bus" in signal.detail and "\\x0a" not in signal.detail
        decision = decided(signal)
        assert decision is not None and (decision.rule.name, decision.did) == (
            "xid-lost",
            PolicyAction.REBUILD,
        )


def test_gpu_of_an_earlier_message_is_not_blamed(tmp_path: Path) -> None:
    earlier = ("NVRM: The NVIDIA GPU 0000:18:00.0", "NVRM: installed in this system is too old.")
    (signal,) = read(tmp_path, *earlier, SPREAD[2])
    decision = decided(signal)
    assert signal.whose == UNKNOWN and decision is not None and decision.did is PolicyAction.ALERT


def test_ordinary_lines_are_not_reported(tmp_path: Path) -> None:
    assert not read(
        tmp_path,
        "NVRM: loading NVIDIA UNIX x86_64 Kernel Module  570.1",
        "NVRM: GPU at PCI:0000:3b:00: GPU-1f2e",
        "NVRM: GPU 0000:3b:00.0: GPU serial number is 123.",
        "nvidia-nvswitch0: open (major=510)",
        "r8169 0000:3b:00.0 eth0: RTL8168h/8111h, XID 541, IRQ 79",
        "nvme 0000:3b:00.0: the drive has fallen off the bus",
    )


def test_xid_of_a_mig_instance_is_attributed_to_its_gpu(tmp_path: Path) -> None:
    (signal,) = read(tmp_path, "NVRM: Xid (PCI:0000:3b:00 GPU-I:02): 94, pid=3, Contained: SM (0x1)")
    assert (signal.code, signal.slot) == (94, 1)


@pytest.mark.parametrize(
    ("code", "text", "severity", "did"),
    [
        (23002, "Fatal, buffer underflow", "critical", "drain"),
        (10003, "unhandled interrupt", "critical", "drain"),
        (24007, "Fatal, Link 5 timeout", "critical", "alert"),
        (99999, "Fatal, Link 5 new error", "critical", "alert"),
        (22011, "Non-fatal, Link 5 error", "warn", "alert"),
        (12028, "Non-fatal, Link 5 PRIV error", "warn", "alert"),
        (10004, "temperature warning", "warn", "alert"),
        (11012, "Non-fatal, Link 5 single bit error", "warn", "ignore"),
    ],
)
def test_sxid_is_reported_once_and_drains_only_if_the_fabric_is_lost(
    code: int, text: str, severity: str, did: str, tmp_path: Path
) -> None:
    start = f"[9.5] nvidia-nvswitch2: SXid (PCI:0000:c1:00.0): {code}, "
    (signal,) = read(
        tmp_path, start + text, start + "Severity 1 Engine instance 05", start + "Data {0x1, 0x0}"
    )
    assert (signal.kind, signal.code, signal.severity) == ("sxid", code, severity)
    assert (signal.device, signal.slot, signal.whose) == ("nvswitch2", None, "")
    decision = decided(signal)
    assert decision is not None and decision.did == did
