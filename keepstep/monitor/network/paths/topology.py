"""Read a topology file: Slurm's topology.conf, the output of `ibnetdiscover`, or Keepstep's own format."""

from __future__ import annotations

import graphlib
import ipaddress
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence

from keepstep.errors import UsageError
from keepstep.escaping import has_controls
from keepstep.inputs.files import FilePath, read_lines
from keepstep.inputs.limits import MAX_LINE_BYTES, MAX_TOPOLOGY_BYTES, MAX_TOPOLOGY_ITEMS, format_bytes
from keepstep.inputs.messages import closest, quoted
from keepstep.monitor.network.paths.graph import Topology
from keepstep.monitor.network.paths.hostlist import HostlistError, TooManyNamesError, expand
from keepstep.monitor.network.paths.ibnetdiscover import is_ibnetdiscover, parse_ibnetdiscover

__all__ = ["Topology", "read_topology"]

# `scontrol show topology` adds Level.
_SLURM_KEYS = ("SwitchName", "Switches", "Nodes", "LinkSpeed", "Level")
_WITHOUT_SWITCHES = {"blockname": "block", "blocksizes": "block", "ringname": "ring"}
_SETTING = re.compile(r'\s*+(\w++)\s*+=(?:\s*+"([^"]*+)"|\s++(?=\w++\s*+=)|\s*+([^\s"]*+))')
_FIRST_WORD = re.compile(r"([^\s=]*)\s*(=?)")
# Word processors and web pages introduce these. They would silently become part of a name.
_TYPOGRAPHIC = re.compile("[\u200b\u2010-\u2015\u2018\u2019\u201c\u201d\u2212]")


def read_topology(path: FilePath) -> Topology:
    """Read a file in any format. Raises UsageError, which names the first bad line."""
    lines = read_lines(path, limit_bytes=MAX_TOPOLOGY_BYTES)
    first = next((item for item in lines if item[1].partition("#")[0].strip()), (1, ""))
    lines = itertools.chain([first], lines)
    if is_ibnetdiscover(first[1]):
        return parse_ibnetdiscover(str(path), lines)
    reader = _Reader(str(path))
    for line, text in _statements(path, lines):
        reader.read(line, text)
    return reader.finish()


def _statements(path: FilePath, lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str]]:
    """Yield each statement, without comments and with continuation lines joined, and its first line."""
    parts: list[str] = []
    first = size = 0
    for number, line in lines:
        text = line.partition("#")[0].rstrip()
        if not parts:
            first, size = number, 0
        size += len(text)
        if size > MAX_LINE_BYTES:
            limit = format_bytes(MAX_LINE_BYTES)
            raise UsageError(f"{path}, line {first}: the continued line is longer than the limit of {limit}")
        parts.append(text.removesuffix("\\"))
        if not text.endswith("\\"):
            if statement := "".join(parts).strip():
                yield first, statement
            parts = []
    if parts:
        raise UsageError(f"{path}, line {first}: the file ends after a backslash: remove it, or add the rest")


class _Reader:
    """Collects statements. References are checked at the end, because a switch may be defined after use."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._line = 0
        self._slurm: bool | None = None
        self._names_left = MAX_TOPOLOGY_ITEMS
        self._defined_at: dict[str, int] = {}
        self._links: dict[tuple[str, str], int] = {}
        self._links_left = MAX_TOPOLOGY_ITEMS
        self._hosts: dict[str, set[str]] = {}
        self._addresses: dict[str, str] = {}
        self._rails: dict[str, set[str]] = {}

    def read(self, line: int, text: str) -> None:
        self._line = line
        if found := _TYPOGRAPHIC.search(text):
            raise self._error(f"replace the typographic character U+{ord(found[0]):04X} with plain ASCII")
        start = _FIRST_WORD.match(text)
        assert start is not None
        word, slurm = start[1].casefold(), bool(start[2])
        if word in _WITHOUT_SWITCHES:
            raise self._error(
                f"a {_WITHOUT_SWITCHES[word]} topology does not describe switches: "
                "omit the topology file to trace the paths, or use SwitchName lines"
            )
        if word == "include":
            raise self._error("Include is not supported: use the output of `scontrol show topology`")
        if not slurm and word not in ("switch", "link"):
            hint = "; YAML is not supported" if word.startswith("-") or word.endswith(":") else ""
            raise self._error(f"expected SwitchName=, switch or link, but found {quoted(text)}{hint}")
        if self._slurm not in (None, slurm):
            raise self._error("Key=value lines cannot be mixed with switch and link lines: use one format")
        self._slurm = slurm
        if slurm:
            self._slurm_switch(text)
        elif word == "switch":
            self._switch(text[start.end() :])
        else:
            self._link(text[start.end() :])

    def finish(self) -> Topology:
        neighbours: dict[str, set[str]] = {switch: set() for switch in self._defined_at}
        for (one, other), line in self._links.items():
            self._line = line
            for switch in (one, other):
                if switch not in neighbours:
                    similar = closest(switch, list(neighbours)[:1000])
                    fix = f"did you mean {quoted(similar)}?" if similar else "add a line for it"
                    raise self._error(f"the switch {quoted(switch)} is not defined: {fix}")
            neighbours[one].add(other)
            neighbours[other].add(one)
        if self._slurm:
            self._check_hierarchy()
        if not self._hosts:
            example = "Nodes=" if self._slurm else "hosts="
            raise UsageError(f"{self._name} lists no hosts: give a switch {example}gpu[01-16], for example")
        if self._rails and (others := set().union(*self._hosts.values()) - self._rails.keys()):
            self._line, leaf = min((self._defined_at[leaf], leaf) for leaf in others)
            raise self._error(
                f"the switch {quoted(leaf)} has no rail, unlike others: add one, as in rail=eth0"
            )
        return Topology(
            self._name, neighbours, self._hosts, self._addresses, exact=not self._slurm, rails=self._rails
        )

    def _slurm_switch(self, text: str) -> None:
        settings = self._settings(text, _SLURM_KEYS)
        if "SwitchName" not in settings:
            raise self._error("SwitchName is missing: add it, or end the previous line with a backslash")
        names = self._expand(settings["SwitchName"])
        if len(names) > 1:
            raise self._error(f"SwitchName {quoted(settings['SwitchName'])} must name one switch")
        self._define(names[0])
        if not re.fullmatch("[0-9]+", speed := settings.get("LinkSpeed", "0")):
            raise self._error(f"LinkSpeed {quoted(speed)} must be a whole number without a unit")
        if "Switches" in settings:
            # In scontrol's output, Nodes lists all the hosts below an upper switch.
            if "Nodes" in settings and "Level" not in settings:
                raise self._error("a switch has either Nodes or Switches: move the nodes to a leaf switch")
            self._connect(names, self._expand(settings["Switches"]))
        elif "Nodes" in settings:
            self._attach(names[0], settings["Nodes"])

    def _switch(self, text: str) -> None:
        expression, *rest = text.split(None, 1) or [""]
        if not expression or "=" in expression:
            raise self._error("the switch has no name: write it as in `switch leaf0 hosts=gpu[01-16]`")
        names = self._expand(expression)
        settings = self._settings("".join(rest), ("hosts", "addresses", "rail"))
        if settings and len(names) > 1:
            raise self._error(f"{quoted(expression)} names several switches: give each its own line")
        for name in names:
            self._define(name)
        if "hosts" in settings:
            self._attach(names[0], settings["hosts"])
        if "rail" in settings:
            self._rails[names[0]] = set(self._expand(settings["rail"]))
        if "addresses" in settings:
            for address in self._expand(settings["addresses"]):
                self._own(names[0], address)

    def _link(self, text: str) -> None:
        ends = text.split()
        if len(ends) != 2:
            raise self._error("a link needs two lists of switches, as in `link leaf[0-3] spine[0-1]`")
        self._connect(self._expand(ends[0]), self._expand(ends[1]))

    def _settings(self, text: str, keys: Sequence[str]) -> dict[str, str]:
        by_folded = {key.casefold(): key for key in keys}
        settings: dict[str, str] = {}
        position = 0
        while position < len(text):
            found = _SETTING.match(text, position)
            if not found:
                rest = quoted(text[position:].strip())
                raise self._error(f"expected key=value, but found {rest}: write lists without spaces")
            key = by_folded.get(found[1].casefold())
            if key is None:
                similar = closest(found[1], keys)
                fix = f"did you mean {similar}?" if similar else f"the keys are {', '.join(keys)}"
                raise self._error(f"unknown key {quoted(found[1])}: {fix}")
            if key in settings:
                raise self._error(f"{key} appears twice: keep one")
            settings[key] = found[2] or found[3] or ""
            # Slurm allows an empty leaf, for nodes that join later.
            if not settings[key] and key != "Nodes":
                raise self._error(f"{key} has no value")
            position = found.end()
        if settings.get("Nodes") in ("", "(null)"):
            del settings["Nodes"]
        return settings

    def _expand(self, expression: str) -> list[str]:
        if has_controls(expression) or re.search("[=;'\"\\\\]", expression):
            raise self._error(
                f"{quoted(expression)} has a character that names cannot contain: "
                "separate names with commas and settings with spaces"
            )
        try:
            names = expand(expression, self._names_left)
        except TooManyNamesError as error:
            limit = f"{MAX_TOPOLOGY_ITEMS:,} names"
            raise self._error(f"{quoted(str(error))} takes the file over the limit of {limit}") from None
        except HostlistError as error:
            raise self._error(str(error)) from None
        if not names:
            raise self._error(f"{quoted(expression)} contains no name")
        self._names_left -= len(names)
        return names

    def _define(self, switch: str) -> None:
        if switch in self._defined_at:
            line = self._defined_at[switch]
            raise self._error(f"the switch {quoted(switch)} is already defined on line {line}: keep one")
        self._defined_at[switch] = self._line

    def _attach(self, switch: str, hosts: str) -> None:
        for host in self._expand(hosts):
            self._hosts.setdefault(host.casefold().removesuffix("."), set()).add(switch)

    def _own(self, switch: str, text: str) -> None:
        try:
            address = str(ipaddress.ip_address(text))
        except ValueError:
            raise self._error(f"{quoted(text)} is not an IP address: write it as in 10.0.0.1") from None
        if (owner := self._addresses.setdefault(address, switch)) != switch:
            raise self._error(f"{address} already belongs to {quoted(owner)}: leave out shared addresses")

    def _connect(self, these: Sequence[str], those: Sequence[str]) -> None:
        self._links_left -= len(these) * len(those)
        if self._links_left < 0:
            raise self._error(f"the file has more than the limit of {MAX_TOPOLOGY_ITEMS:,} links")
        for one in these:
            for other in those:
                if one == other:
                    raise self._error(
                        f"the switch {quoted(one)} is connected to itself: remove it from a list"
                    )
                self._links.setdefault((one, other), self._line)

    def _check_hierarchy(self) -> None:
        sorter: graphlib.TopologicalSorter[str] = graphlib.TopologicalSorter()
        for parent, child in self._links:
            sorter.add(parent, child)
        try:
            sorter.prepare()
        except graphlib.CycleError as error:
            self._line, switch = max((self._defined_at[switch], switch) for switch in error.args[1])
            raise self._error(f"the switch {quoted(switch)} is below itself: list only children") from None

    def _error(self, problem: str) -> UsageError:
        return UsageError(f"{self._name}, line {self._line}: {problem}")
