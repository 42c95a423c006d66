"""Explain failed trials on flows by a few bad components, by greedy maximum likelihood.

Every component has a *hazard* h, and a trial passes it with probability exp(-h). Hazards add up along a path,
on top of a background hazard that all flows share. The log-likelihood is concave in each of them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from scipy import sparse

from keepstep.monitor.network.diagnosis.routing import Floats, Indices, Routing

# Scores are log-likelihood ratios in nats. A component is named from THRESHOLD, which is odds of 3,000 to 1.
THRESHOLD = 8.0
# A component that scores less than this below the suspect (odds of 20 to 1) cannot be told apart from it.
MARGIN = 3.0
MAX_SUSPECTS = 16
MAX_ALTERNATIVES = 16
# The search also tries a few weak components, because together they may replace a wrong earlier choice.
_WEAK_SCORE = 4.0
_MAX_WEAK = 3
# Pearson's statistic per flow is about 1 if failures are independent.
_MAX_DISPERSION = 1.5
_MAX_HAZARD = 12.0
_HAZARDS = np.geomspace(5e-4, _MAX_HAZARD, 56)


@dataclass(frozen=True, slots=True)
class Background:
    """The range of a healthy flow's failure rate, and the trials of earlier windows that inform it."""

    lowest: float
    highest: float
    trials: float = 0.0
    failures: float = 0.0


class Fit:
    """The most likely set of bad components, given each flow's trials and failures.

    Attributes:
        scores: By column, the suspects and how much less likely the data is without each.
    """

    def __init__(
        self,
        routing: Routing,
        trials: Floats,
        failures: Floats,
        background: Background,
        known: Iterable[int] = (),
    ) -> None:
        """Search for suspects. Those in `known` are part of the explanation from the start."""
        self._routing = routing
        self.trials, self.failures = trials, failures
        self._prior = background
        # A trial that passed adds -h to the log-likelihood, so only flows with failures need a row each.
        self._failing = np.flatnonzero(failures)
        self._counts = failures[self._failing]
        self._crossing = routing.matrix[self._failing].tocsc()
        self._passed: Floats = routing.matrix.T @ (trials - failures)
        self._all_passed = float((trials - failures).sum()) + background.trials - background.failures
        self._hazards: dict[int, float] = dict.fromkeys(known, 0.0)
        self._background = background.lowest
        self._load: Floats = np.zeros(len(self._failing))  # the suspects' hazards, by failing flow
        self._refit(list(self._hazards))
        self._grow()
        self.scores = self._prune()

    def rate(self, column: int) -> float:
        """Return the share of trials that fail at a suspect."""
        return -math.expm1(-self._hazards[column])

    def unexplained(self) -> tuple[float, float]:
        """Return the trials and failures of the flows that cross no suspect."""
        healthy = np.ones(len(self.trials), bool)
        for column in self._hazards:
            healthy[self._routing.rows(column)] = False
        return float(self.trials[healthy].sum()), float(self.failures[healthy].sum())

    def support(self, column: int, rate: float) -> float:
        """Return the log-likelihood ratio of a component failing at `rate` against its being healthy."""
        rows = self._failing_rows(column)
        others = self._background + self._load[rows] - self._hazards.get(column, 0.0)
        hazard = -math.log1p(-min(rate, 0.999))
        gained = self._counts[rows] @ (_log_failure(others + hazard) - _log_failure(others))
        return float(gained - hazard * self._passed[column])

    def alternatives(self, column: int) -> list[int]:
        """Return the components that could take a suspect's place, the most likely first."""
        hazard = self._hazards[column]
        beside = self._gains()
        self._set(column, 0.0)
        instead = self._gains()
        # The grid is too coarse to compare large scores, so the closest candidates are fitted exactly.
        needed = self.support(column, -math.expm1(-hazard)) - MARGIN
        close = np.flatnonzero(instead - beside >= max(0.9 * needed, 1.0))
        scores = {}
        for other in sorted(map(int, close), key=lambda c: -instead[c])[: 2 * MAX_ALTERNATIVES]:
            if other not in self._hazards:
                scores[other] = self.support(other, -math.expm1(-self._best_hazard(other)))
        self._set(column, hazard)
        return [other for other, score in scores.items() if score >= needed][:MAX_ALTERNATIVES]

    def _grow(self) -> None:
        weak = 0
        while len(self._failing) and len(self._hazards) < MAX_SUSPECTS and weak < _MAX_WEAK:
            gains = self._gains()
            gains[list(self._hazards)] = 0
            column = int(np.argmax(gains.round(6)))
            if gains[column] < _WEAK_SCORE:
                return
            weak += bool(gains[column] < THRESHOLD)
            self._hazards[column] = 0.0
            self._refit([column, *self._neighbours(column)])

    def _prune(self) -> dict[int, float]:
        """Remove the suspects that the others make unnecessary, the weakest first."""
        scores = {column: self._score(column) for column in list(self._hazards)}
        while scores and min(scores.values()) < THRESHOLD:
            weakest = min(scores, key=scores.__getitem__)
            neighbours = self._remove(weakest)
            del scores[weakest]
            scores |= {column: self._score(column) for column in neighbours}
        return scores

    def _score(self, column: int) -> float:
        saved = dict(self._hazards), self._load.copy(), self._background
        likelihood = self._log_likelihood()
        self._remove(column)
        score = likelihood - self._log_likelihood()
        self._hazards, self._load, self._background = saved
        return score / self._dispersion(column)

    def _dispersion(self, column: int) -> float:
        """Return by how much failures that cluster on a few flows overstate the evidence.

        They do so if a path is out of date, or if one cable of a bundle is bad.
        """
        hazards = np.zeros(len(self._passed))
        hazards[list(self._hazards)] = list(self._hazards.values())
        rows = self._routing.rows(column)
        rows = rows[self.trials[rows] > 0]
        if not len(rows):
            return 1.0
        rates = -np.expm1(-(self._routing.matrix[rows] @ hazards + self._background))
        expected = self.trials[rows] * rates
        pearson = float(((self.failures[rows] - expected) ** 2).sum() / (expected * (1 - rates) + 1e-9).sum())
        return pearson if pearson > _MAX_DISPERSION else 1.0

    def _remove(self, column: int) -> list[int]:
        neighbours = self._neighbours(column)
        self._set(column, 0.0)
        del self._hazards[column]
        self._refit(neighbours)
        return neighbours

    def _neighbours(self, column: int) -> list[int]:
        """Return the other suspects that share a failing flow with this one."""
        shared = np.zeros(len(self._failing), bool)
        shared[self._failing_rows(column)] = True
        return [
            other for other in self._hazards if other != column and shared[self._failing_rows(other)].any()
        ]

    def _refit(self, columns: list[int]) -> None:
        """Maximise the likelihood over these hazards and the background, one at a time."""
        before = -math.inf
        for _ in range(8):
            for column in columns:
                self._set(column, self._best_hazard(column))
            others, counts = np.append(self._load, 0.0), np.append(self._counts, self._prior.failures)
            self._background = _maximise(
                others, counts, self._all_passed, self._prior.lowest, self._prior.highest
            )
            after = self._log_likelihood()
            if after - before < 0.1:
                return
            before = after

    def _best_hazard(self, column: int) -> float:
        rows = self._failing_rows(column)
        others = self._background + self._load[rows] - self._hazards.get(column, 0.0)
        return _maximise(others, self._counts[rows], self._passed[column], 0.0, _MAX_HAZARD)

    def _set(self, column: int, hazard: float) -> None:
        rows = self._failing_rows(column)
        self._load[rows] = np.maximum(self._load[rows] + hazard - self._hazards[column], 0)
        self._hazards[column] = hazard

    def _failing_rows(self, column: int) -> Indices:
        start, end = self._crossing.indptr[column : column + 2]
        rows: Indices = self._crossing.indices[start:end]
        return rows

    def _log_likelihood(self) -> float:
        failed = self._counts @ _log_failure(self._background + self._load)
        failed += self._prior.failures * math.log(-math.expm1(-self._background))
        passed = sum(hazard * self._passed[column] for column, hazard in self._hazards.items())
        return float(failed - passed - self._background * self._all_passed)

    def _gains(self) -> Floats:
        """Return for every component what its best additional hazard would add to the log-likelihood."""
        # Flows that cross the same suspects have the same hazard, so there are few distinct values.
        loads, level = np.unique(self._load.round(9), return_inverse=True)
        levels = loads[:, None] + self._background
        by_level = sparse.csr_array(
            (self._counts, (np.arange(len(level)), level)), shape=(len(level), len(levels))
        )
        gained = (self._crossing.T @ by_level) @ (_log_failure(levels + _HAZARDS) - _log_failure(levels))
        gains: Floats = (gained - np.outer(self._passed, _HAZARDS)).max(axis=1, initial=0.0)
        return gains


def _log_failure(hazards: Floats) -> Floats:
    logarithms: Floats = np.log(-np.expm1(-hazards))
    return logarithms


def _maximise(others: Floats, failures: Floats, passed: float, lowest: float, highest: float) -> float:
    """Return the most likely hazard of a component, given the other hazards on each of its failing flows.

    It solves sum(failures / expm1(others + h)) = passed. The logarithm of the left side is convex and falls,
    so Newton's method approaches the root from below.
    """
    if not failures.any():
        return lowest
    if passed <= 0:
        return highest
    hazard = lowest
    for _ in range(30):
        odds = 1 / np.expm1(np.minimum(others + hazard, 100.0))
        total = float(failures @ odds)
        if total <= passed * 1.001 or hazard >= highest:
            break
        hazard += math.log(total / passed) * total / float(failures @ (odds * (1 + odds)))
    return min(hazard, highest)
