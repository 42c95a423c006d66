"""Write what `ibnetdiscover` would print for a given cabling."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence


def guid_of(name: str) -> str:
    """Return the GUID of a switch, or of an adapter such as "gpu1 mlx5_0"."""
    return f"0c42a103{zlib.crc32(name.encode()):08x}"


def ibnetdiscover(switches: Mapping[str, Sequence[str]]) -> str:
    """`switches` lists each switch's peers from port 1 on: other switches, or adapters as "HOST ADAPTER"."""
    lines, adapters = ["#", "# Topology file: generated on Mon Jan  5 10:00:00 2026", "#"], []
    for switch, peers in switches.items():
        own, description = guid_of(switch), f'"MF0;{switch}:MQM9700/U1"'
        lines += ["", "vendid=0x2c9", "devid=0xd2f2", f"switchguid=0x{own[1:]}({own[1:]})"]
        lines.append(f'Switch\t65 "S-{own}"\t\t# {description} enhanced port 0 lid 1 lmc 0')
        for port, peer in enumerate(peers, 1):
            guid = guid_of(peer)
            if peer in switches:
                back = switches[peer].index(switch) + peers[:port].count(peer)
                lines.append(f'[{port}]\t"S-{guid}"[{back}]\t\t# "MF0;{peer}:MQM9700/U1" lid 1 4xNDR')
                continue
            lines.append(f'[{port}]\t"H-{guid}"[1]({guid[1:]}) \t\t# "{peer}" lid 2 4xNDR')
            adapters += ["", "vendid=0x2c9", f"caguid=0x{guid[1:]}", f'Ca\t1 "H-{guid}"\t\t# "{peer}"']
            adapters.append(f'[1]({guid[1:]}) \t"S-{own}"[{port}]\t\t# lid 2 lmc 0 {description} lid 1 4xNDR')
    return "\n".join([*lines, *adapters, ""])
