"""Read the output of `ibnetdiscover` as a topology whose cables have port numbers.

Every cable is listed at both of its ends, so only the switches' records are needed.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from keepstep.errors import UsageError
from keepstep.escaping import has_controls
from keepstep.inputs.limits import MAX_TOPOLOGY_ITEMS
from keepstep.inputs.messages import quoted
from keepstep.monitor.network.paths.graph import HostCable, Topology
from keepstep.monitor.network.paths.hostlist import MAX_NAME_CHARS

_GUID = "[0-9a-fA-F]{1,16}"
_RECORD = re.compile(rf'(?:Switch|Ca|Rt)\s++[0-9]++\s++"([SHR]-{_GUID})"')
_PORT = r"\[([0-9]{1,3})\](?:\[ext ([0-9]{1,4})\])?"
_CABLE = re.compile(rf'{_PORT}\s*+"([SHR]-{_GUID})"{_PORT}\s*+(?:\((?:0x)?({_GUID})\))?')
# Identifiers, the headings of --grouping, and warnings about nodes that did not answer.
_SKIPPED = re.compile(
    r"(?:vendid|devid|(?:sysimg|switch|ca|rt)guid)=|Chassis [0-9]|Non-Chassis Nodes|Hostname:"
    r"|ibwarn:|DR path|\S{1,255}\.c:[0-9]+;"
)
_OTHER_REPORT = re.compile(r"(?:CA|SW|RT)\s++[0-9]++\s++[0-9]++\s++0x|(?:Switch|Ca|Router)\s*+: 0x|CA: ")
# A managed switch describes itself as "MF0;NAME:MODEL/U1", and a chip in a chassis adds its slot.
_MANAGED = re.compile(r"MF[0-9];([^:]+):[^/]*(.*?)(?:/U1)?")
_FACTORY_DESCRIPTION = "Mellanox Technologies"


def is_ibnetdiscover(first: str) -> bool:
    """Return whether a file's first statement comes from `ibnetdiscover` or a related tool."""
    return any(pattern.match(first.strip()) for pattern in (_SKIPPED, _RECORD, _OTHER_REPORT))


def parse_ibnetdiscover(name: str, lines: Iterable[tuple[int, str]]) -> Topology:
    """Return the topology of one subnet, or of several whose outputs were concatenated. Raises UsageError."""
    descriptions: dict[str, str] = {}
    ends: dict[tuple[str, int], tuple[int, re.Match[str], str]] = {}
    switch = ""
    for line, found, description in _switch_lines(name, lines):
        if found.re is _RECORD:
            switch = found[1]
            descriptions[switch] = description
        elif ends.setdefault((switch, int(found[1])), (line, found, description))[1][3] != found[3]:
            raise UsageError(
                f"{name}, line {line}: port {found[1]} of {switch} has two cables: keep one output per subnet"
            )
        if max(len(ends), len(descriptions)) > MAX_TOPOLOGY_ITEMS:
            raise UsageError(f"{name} has more than the limit of {MAX_TOPOLOGY_ITEMS:,} switches or ports")
    names = _switch_names(descriptions)
    neighbours: dict[str, set[str]] = {switch: set() for switch in names.values()}
    hosts: dict[str, set[str]] = {}
    cables: list[HostCable] = []
    ports: dict[tuple[str, str], list[str]] = {}
    for (switch, number), (line, found, description) in ends.items():
        _, external, peer, peer_port, _, guid = found.groups()
        port = f"{number} (external {external})" if external else str(number)
        if peer.startswith("H"):
            host, adapter, *_ = (*description.split(), "", "")
            host = "" if _FACTORY_DESCRIPTION in description else host.casefold().removesuffix(".")
            guid = f"{int(guid, 16):016x}" if guid else ""
            cables.append(HostCable(host, f"{adapter}/{peer_port}", guid, names[switch], port))
            if host:
                hosts.setdefault(host, set()).add(names[switch])
        elif peer.startswith("S") and peer != switch:
            if peer not in names:
                raise UsageError(
                    f"{name}, line {line}: the switch {peer} has no record: save the whole output again"
                )
            neighbours[names[switch]].add(names[peer])
            neighbours[names[peer]].add(names[switch])
            ports.setdefault((names[switch], names[peer]), []).append(port)
    if not cables:
        raise UsageError(
            f"{name} lists no adapter on a switch: select an active port, as in `ibnetdiscover -C mlx5_0`"
        )
    return Topology(name, neighbours, hosts, {}, exact=True, cables=cables, ports=ports)


def condense(text: str) -> str:
    """Return a valid output without the parts that are not read, which are about two thirds of it."""
    return "".join(
        f"{found[0]}\n" if found.re is _CABLE and found[3][0] != "H" else f'{found[0]} # "{description}"\n'
        for _, found, description in _switch_lines("", enumerate(text.split("\n"), 1))
    )


def _switch_lines(name: str, lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, re.Match[str], str]]:
    """Yield the number, the match and the node description of each line of a switch's record."""
    node = ""
    for line, content in lines:
        text, _, comment = content.removeprefix("\ufeff").partition("#")
        text = text.strip()
        if not text or _SKIPPED.match(text) or (text.startswith("[") and node.startswith(("H", "R"))):
            continue
        if found := _RECORD.fullmatch(text):
            node = found[1]
        elif not (node and (found := _CABLE.fullmatch(text))):
            raise UsageError(
                f"{name}, line {line}: expected a Switch, a Ca or one of their ports, but found "
                f"{quoted(text)}: use the unchanged output of `ibnetdiscover`, without --ports or --list"
            )
        if node.startswith("S"):
            description = " ".join(comment.partition('"')[2].rpartition('"')[0].split())
            # Each node chooses its own description, and a bad one must not spoil the file.
            usable = len(description) <= MAX_NAME_CHARS and not has_controls(description)
            yield line, found, description if usable else ""


def _switch_names(descriptions: Mapping[str, str]) -> dict[str, str]:
    """Name each switch after its description if that identifies it, and otherwise after its GUID."""
    names = {
        switch: "".join(managed.groups()) if (managed := _MANAGED.fullmatch(description)) else description
        for switch, description in descriptions.items()
    }
    uses = Counter([*names, *names.values()])
    return {
        switch: name if name and uses[name] == 1 and _FACTORY_DESCRIPTION not in name else switch
        for switch, name in names.items()
    }
