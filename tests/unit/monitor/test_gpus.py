"""Mapping GPUs to slots."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.core.devices import GpuIdentity, slot_of, visible_devices
from keepstep.core.events import OTHERS, UNKNOWN
from keepstep.monitor.gpus import cards


@pytest.mark.parametrize(
    ("setting", "names"),
    [(None, None), ("", ()), ("4,5", ("4", "5")), (" 1 , 0", ("1", "0")), ("0,-1,1", ("0",)), ("GPU-a,2", ("GPU-a", "2"))],
)  # fmt: skip
def test_visible_devices_stop_at_the_first_invalid_entry(
    setting: str | None, names: tuple[str, ...] | None
) -> None:
    assert visible_devices(setting) == names


@pytest.mark.parametrize(
    ("card", "visible", "found"),
    [
        (GpuIdentity(index=1), None, (1, "")),
        (GpuIdentity(index=2), None, (None, OTHERS)),  # the node has two slots
        (GpuIdentity(index=5), ("4", "5", "6"), (1, "")),
        (GpuIdentity(index=6), ("4", "5", "6"), (None, OTHERS)),  # visible, and no slot uses it
        (GpuIdentity(index=0), ("4", "5"), (None, OTHERS)),
        (GpuIdentity(index=3, uuid="GPU-abcd"), ("1", "GPU-ab"), (1, "")),
        (GpuIdentity(index=3, uuid="GPU-ffff"), ("1", "GPU-ab"), (None, OTHERS)),
        (GpuIdentity(index=3), ("1", "GPU-ab"), (None, UNKNOWN)),
        (
            GpuIdentity(index=3, uuid="GPU-ffff"),
            ("MIG-1",),
            (None, UNKNOWN),
        ),  # only the driver knows a MIG instance's parent GPU
        (None, None, (None, UNKNOWN)),
    ],
)
def test_slot_n_has_the_nth_visible_device(
    card: GpuIdentity | None, visible: tuple[str, ...] | None, found: tuple[int | None, str]
) -> None:
    assert slot_of(card, 2, visible) == found


def test_gpus_are_sorted_by_pci_address_without_a_driver(tmp_path: Path) -> None:
    for bus, uuid in (("0000:3b:00.0", "GPU-b"), ("0000:18:00.0", "GPU-a")):
        (tmp_path / bus).mkdir()
        (tmp_path / bus / "information").write_text(
            f"Model: \t H100\nGPU UUID: \t {uuid}\nDevice Minor: \t 1\n"
        )
    assert cards(tmp_path) == (
        GpuIdentity(index=0, bus="0000:18:00", uuid="GPU-a"),
        GpuIdentity(index=1, bus="0000:3b:00", uuid="GPU-b"),
    )
    assert cards(tmp_path / "none") == ()
