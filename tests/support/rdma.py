"""A directory laid out like the RDMA adapters in /sys."""

from __future__ import annotations

import textwrap
from pathlib import Path

from tests.support.ibnetdiscover import guid_of

COUNTERS = {
    **{name: f"counters/{name}" for name in ("port_xmit_packets", "port_rcv_errors", "port_xmit_wait")},
    **{name: f"hw_counters/{name}" for name in ("packet_seq_err", "rp_cnp_handled")},
    "rx_crc_errors": "../../device/net/ib{rail}/statistics/rx_crc_errors",
}


class Adapters:
    """One node's adapters mlx5_0, mlx5_1 and so on, each below its own PCIe switch."""

    def __init__(self, folder: Path, node: str, rails: int) -> None:
        self.folder, self.root = folder, folder / "class" / "infiniband"
        for rail in range(rails):
            adapter = self.switch(rail) / f"0000:1{rail}:00.0" / "infiniband" / f"mlx5_{rail}"
            adapter.mkdir(parents=True)
            (adapter / "device").symlink_to("../..")
            self.root.mkdir(parents=True, exist_ok=True)
            (self.root / adapter.name).symlink_to(adapter)
            gid = ":".join(textwrap.wrap("fe80".ljust(16, "0") + guid_of(f"{node} HCA-{rail}"), 4))
            self.set(rail, state="4: ACTIVE", rate="400 Gb/sec (4X NDR)", link_layer="InfiniBand")
            self.set(rail, **{"gids/0": gid}, **dict.fromkeys(COUNTERS, 700))

    def switch(self, rail: int) -> Path:
        return self.folder / "devices" / "pci0000:00" / f"0000:00:0{rail}.0"

    def set(self, rail: int, **values: object) -> None:
        for name, value in values.items():
            path = self._path(rail, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{value}\n")

    def count(self, rail: int, **increases: int) -> None:
        self.set(
            rail, **{name: int(self._path(rail, name).read_text()) + by for name, by in increases.items()}
        )

    def _path(self, rail: int, name: str) -> Path:
        return self.root / f"mlx5_{rail}/ports/1" / COUNTERS.get(name, name).format(rail=rail)
