"""InfiniBand ports that vanish or slow down, and healthy ones that look similar."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from keepstep.core.events import SignalSeen
from keepstep.core.policy.rules import PolicyAction
from keepstep.monitor.source import Place
from keepstep.monitor.sources.infiniband import InfinibandSource
from tests.support.health_signals import actions, warnings

FAST, SLOW = "400 Gb/sec (4X NDR)", "2.5 Gb/sec (1X SDR)"


class Fabric:
    """A directory laid out like /sys/class/infiniband, and a source that reads it."""

    def __init__(self, folder: Path) -> None:
        self.root, self.pci = folder / "infiniband", folder / "pci"
        self.source = InfinibandSource(Place("n0", 2), self.root)

    def write(self, adapter: str, state: str = "4: ACTIVE", rate: str = FAST, errors: int = 0) -> None:
        port = self.root / adapter / "ports" / "1"
        if not port.exists():
            (port / "counters").mkdir(parents=True)
            (self.pci / adapter).mkdir(parents=True, exist_ok=True)
            (self.root / adapter / "device").symlink_to(self.pci / adapter)
        for name, value in (("state", state), ("rate", rate), ("counters/symbol_error", errors)):
            (port / name).write_text(f"{value}\n")

    def polls(self, count: int = 8) -> list[list[SignalSeen]]:
        return [list(self.source.poll(0.0)) for _ in range(count)]


@pytest.fixture
def fabric(tmp_path: Path) -> Fabric:
    found = Fabric(tmp_path)
    found.write("mlx5_0", errors=500)
    found.write("mlx5_1", "1: DOWN", SLOW)
    found.write("ethernet", rate="25 Gb/sec (1X EDR)")
    assert actions(found.polls()) == []
    return found


@pytest.mark.parametrize("removed", ["mlx5_0", "mlx5_0/ports/1"])
def test_active_port_that_vanishes_warns_and_then_drains(fabric: Fabric, removed: str) -> None:
    shutil.rmtree(fabric.root / removed)
    polls = fabric.polls()
    assert warnings(polls[0]) == {("mlx5_0/1", "port_state")}
    assert actions(polls[:2]) == []
    assert actions(polls) == [("link-flaps", PolicyAction.DRAIN)]


def test_adapter_that_returns_with_reset_counters_is_tolerated(fabric: Fabric) -> None:
    shutil.rmtree(fabric.root / "mlx5_0")
    gone = fabric.polls(1)
    fabric.write("mlx5_0")
    assert actions(gone + fabric.polls()) == []


def test_unused_renamed_and_virtual_adapters_may_vanish(fabric: Fabric) -> None:
    fabric.write("virtual")
    (fabric.pci / "virtual" / "physfn").mkdir()
    fabric.polls(1)
    shutil.rmtree(fabric.root / "virtual")
    shutil.rmtree(fabric.root / "mlx5_1")
    (fabric.root / "mlx5_0").rename(fabric.root / "ibp24s0")
    assert not any(map(warnings, fabric.polls()))


def test_errors_on_a_port_that_was_never_active_are_ignored(fabric: Fabric) -> None:
    fabric.write("mlx5_1", "1: DOWN", SLOW, errors=900)
    assert not any(map(warnings, fabric.polls()))


def test_lowered_rate_alerts_without_draining(fabric: Fabric) -> None:
    fabric.write("mlx5_0", rate=SLOW, errors=500)
    polls = fabric.polls(20)
    assert [(item.value, item.detail) for item in polls[0] if item.severity == "warn"] == [
        (2.5, "down from 400 Gb/s")
    ]
    assert actions(polls) == [("link-slow", PolicyAction.ALERT)]
    fabric.write("mlx5_0", errors=500)
    assert not any(map(warnings, fabric.polls()))


def test_rate_of_a_port_that_is_down_is_no_baseline(fabric: Fabric) -> None:
    fabric.write("mlx5_1", "1: DOWN", "40 Gb/sec (4X QDR)")
    fabric.polls(1)
    fabric.write("mlx5_1", rate="25 Gb/sec (1X EDR)")
    assert not any(map(warnings, fabric.polls()))
