"""Finds one value per host from measured differences between pairs of hosts, and bounds its error."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from scipy import sparse
from scipy.sparse import csgraph, linalg

from keepstep.monitor.network.clocks.fit import Floats

_REWEIGHTINGS = 12
_MAX_CG_STEPS = 300
# Residuals below this fraction of a pair's expected error are averaged. Larger ones only count by their sign.
_QUADRATIC_RANGE = 0.1


@dataclass(frozen=True, slots=True)
class Graph:
    """Hosts numbered from 0, and distinct pairs of them. A difference is `second` minus `first`."""

    size: int
    first: NDArray[np.intp]
    second: NDArray[np.intp]

    def components(self) -> NDArray[np.intp]:
        """Return the number of each host's connected component."""
        ones = np.ones(len(self.first))
        return csgraph.connected_components(self._matrix(ones, ones), directed=False)[1]

    def tree(self, root: int, cost: Floats) -> list[tuple[int, int]]:
        """Return (host, pair) for the cheapest paths from `root`. The pair leads to an earlier host."""
        distance, parents = csgraph.dijkstra(self._matrix(cost, cost), indices=root, return_predecessors=True)
        pair_of = np.full(self.size, -1)
        for child, parent in (self.first, self.second), (self.second, self.first):
            used = np.flatnonzero(parents[child] == parent)
            pair_of[child[used]] = used
        reached = np.flatnonzero(pair_of >= 0)
        order = reached[np.argsort(distance[reached], kind="stable")]
        return list(zip(order.tolist(), pair_of[order].tolist(), strict=True))

    def solve(self, root: int, difference: Floats, error: Floats) -> Floats:
        """Return the values that minimise the sum of |residual| / `error`, with 0 for `root`.

        Least squares would spread one bad pair's error over all hosts. With absolute residuals, the other
        pairs outvote it. Factorising a random graph's Laplacian fills it in, so each reweighted step uses
        conjugate gradients.
        """
        values = np.zeros(self.size)
        for host, pair in self.tree(root, error):
            if host == self.second[pair]:
                values[host] = values[self.first[pair]] + difference[pair]
            else:
                values[host] = values[self.second[pair]] - difference[pair]
        for step in range(_REWEIGHTINGS):
            residual = difference - self.differences(values)
            # The tree fits its own pairs exactly, which says nothing about them.
            scale = np.maximum(np.abs(residual), _QUADRATIC_RANGE * error) if step else error
            values += self._least_squares(residual, 1 / (error * scale))
        return values - values[root]

    def bounds(self, root: int, values: Floats, lowest: Floats, highest: Floats) -> Floats:
        """Return the largest possible error of each value if the true differences lie in the given ranges.

        The ranges are difference constraints, so the extremes are shortest paths from and to `root`. Hosts
        that it does not reach get infinity.
        """
        solved = self.differences(values)
        up, down = highest - solved, solved - lowest
        # A pair that contradicts the solution must not make a bound tighter.
        contradicts, worst = (up <= 0) | (down <= 0), np.maximum(np.abs(up), np.abs(down))
        slack = self._matrix(np.where(contradicts, worst, up), np.where(contradicts, worst, down))
        return np.maximum(csgraph.dijkstra(slack, indices=root), csgraph.dijkstra(slack.T, indices=root))

    def differences(self, values: Floats) -> Floats:
        """Return the difference of `values` for each pair."""
        return values[self.second] - values[self.first]

    def _least_squares(self, difference: Floats, weight: Floats) -> Floats:
        adjacency = self._matrix(weight, weight)
        degree = adjacency.sum(axis=1)
        pull = weight * difference
        target = np.bincount(self.second, pull, self.size) - np.bincount(self.first, pull, self.size)
        # The Laplacian is singular. A slight damping picks the smallest solution.
        laplacian = sparse.diags_array(degree * (1 + 1e-12)) - adjacency
        jacobi = sparse.diags_array(1 / np.where(degree > 0, degree, 1))
        return linalg.cg(laplacian.tocsr(), target, rtol=1e-7, maxiter=_MAX_CG_STEPS, M=jacobi.tocsr())[0]

    def _matrix(self, forward: Floats, backward: Floats) -> sparse.csr_array:
        # In SciPy 1.12, `dijkstra` takes only 32-bit indices.
        rows = np.concatenate([self.first, self.second], dtype=np.int32)
        columns = np.concatenate([self.second, self.first], dtype=np.int32)
        return sparse.csr_array(
            (np.concatenate([forward, backward]), (rows, columns)), shape=(self.size,) * 2
        )
