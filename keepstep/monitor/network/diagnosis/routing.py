"""Which flows cross which links and switches, as a sparse matrix."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from keepstep.core.network.findings import Component, Device, FabricLink, Path

Floats = NDArray[np.float64]
Indices = NDArray[np.intp]
Mask = NDArray[np.bool_]
FlowKey = tuple[str, str, int]


class Routing:
    """Numbers the flows (rows), the components (columns) and the directed pairs of hosts.

    Attributes:
        matrix: 1 where a flow crosses a component.
        pair: For each row, the number of its pair. `reverse` is that of the opposite direction.
    """

    def __init__(self, keys: Sequence[FlowKey], paths: Sequence[Path]) -> None:
        self.keys = keys
        # Hashing a link is slow, and paths share their link objects.
        links = {id(link): link for path in paths for link in path}
        distinct = set(links.values())
        switches = {link.target for link in distinct if link.target.kind != "host"}
        # The first of several equally likely components is named, so the order must not vary.
        self.components: list[Component] = [*sorted(distinct, key=_order), *sorted(switches)]
        self.columns = {component: column for column, component in enumerate(self.components)}
        crossed = {
            key: [self.columns[part] for part in (link, link.target) if part in self.columns]
            for key, link in links.items()
        }
        columns = np.fromiter(chain.from_iterable(crossed[id(link)] for p in paths for link in p), np.intp)
        lengths = [sum([len(crossed[id(link)]) for link in path]) for path in paths]
        rows = np.repeat(np.arange(len(paths)), lengths)
        shape = (len(paths), len(self.components))
        self.matrix = sparse.csr_array((np.ones(len(rows)), (rows, columns)), shape=shape)
        self.matrix.data[:] = 1  # a routing loop crosses a component twice
        self._by_column = self.matrix.tocsc()

        pairs: dict[tuple[str, str], int] = {}
        self.pair: Indices = np.array([pairs.setdefault(key[:2], len(pairs)) for key in keys], np.intp)
        opposite = [pairs.setdefault((target, source), len(pairs)) for source, target in list(pairs)]
        self.reverse: Indices = np.array(opposite, np.intp)[self.pair]
        self._pairs = list(pairs)

    def rows(self, column: int) -> Indices:
        """Return the flows that cross a component."""
        start, end = self._by_column.indptr[column : column + 2]
        rows: Indices = self._by_column.indices[start:end]
        return rows

    def hosts(self, rows: Indices) -> tuple[str, ...]:
        """Return the hosts at either end of some flows."""
        return tuple(sorted({host for pair in np.unique(self.pair[rows]) for host in self._pairs[pair]}))

    def pair_minimum(self, values: Floats) -> Floats:
        """Return the smallest value of each pair's flows, or NaN if it has none."""
        smallest = np.full(len(self._pairs), np.nan)
        np.fmin.at(smallest, self.pair, values)
        return smallest


def is_host_link(component: Component) -> bool:
    """Return whether the component is one direction of a host's cable."""
    return not isinstance(component, Device) and "host" in (component.source.kind, component.target.kind)


def _order(link: FabricLink) -> tuple[str, ...]:
    return link.source.name, link.source.kind, link.target.name, link.target.kind, link.port
