"""The content of a mirror: bases of the tensor groups, and logged gradients. Both models of mirrors use it."""

from __future__ import annotations

from typing import NamedTuple

History = tuple  # identifies a state by its updates, one item per step


def is_prefix(short: History, long: History) -> bool:
    return long[: len(short)] == short


class Store(NamedTuple):
    """One mirror, created by worker `creator`. Gradients are tagged with the history that they lead to."""

    creator: int
    groups: frozenset[int]
    bases: frozenset[tuple[int, History]] = frozenset()
    gradients: frozenset[History] = frozenset()

    @classmethod
    def whole(cls, creator: int, count: int = 2) -> Store:
        """Return a mirror of the initial state, in `count` groups."""
        groups = frozenset(range(count))
        return cls(creator, groups).with_bases(groups, ())

    def turn(self, history: History) -> frozenset[int]:
        """Return the group whose base is refreshed at this state."""
        return frozenset({len(history) % len(self.groups)})

    def with_bases(self, groups: frozenset[int], history: History) -> Store:
        return self._replace(bases=self.bases | {(group, history) for group in groups})

    def with_gradients(self, history: History) -> Store:
        return self._replace(gradients=self.gradients | {history})

    def newest_base(self, group: int, history: History) -> History | None:
        found = (base for one, base in self.bases if one == group and is_prefix(base, history))
        return max(found, key=len, default=None)

    def reaches(self, history: History) -> bool:
        """Return whether every group has a base, and all gradients from there to `history`."""
        bases = [self.newest_base(group, history) for group in self.groups]
        return all(
            base is not None
            and all(history[:end] in self.gradients for end in range(len(base) + 1, len(history) + 1))
            for base in bases
        )

    def named(self) -> set[History]:
        return {base for _, base in self.bases} | self.gradients

    def pruned(self, floor: History) -> Store:
        """Drop what neither `floor` nor a later state needs."""
        needed = {
            (group, base) for group in self.groups if (base := self.newest_base(group, floor)) is not None
        }
        oldest = min((len(base) for _, base in needed), default=len(floor))
        return self._replace(
            bases=frozenset(needed | {one for one in self.bases if len(one[1]) > len(floor)}),
            gradients=frozenset(
                one
                for one in self.gradients
                if len(one) > len(floor) or (len(one) > oldest and is_prefix(one, floor))
            ),
        )
