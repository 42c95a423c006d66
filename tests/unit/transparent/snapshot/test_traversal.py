"""On random graphs that keep changing, a traversal handles each reachable address once, and never another."""

import functools
import random

import pytest

from keepstep.transparent.snapshot.traversal import Batch, HeapTraversal, Visited


class Graph:
    """Numbers that stand for objects. 0 is the root, and the multiples of 7 wait for the late phase."""

    def __init__(self, links, rng, quiet_share=0.7):
        self.quiet_share = quiet_share
        self.links = links
        self.rng = rng
        self.traversal = HeapTraversal()
        self.known = set()

    def reachable(self):
        found, pending = set(), {0}
        while pending:
            found |= pending
            pending = {link for key in pending for link in self.links[key]} - found
        return found

    def walk(self):
        self.alive = {0}
        self.handled, self.visited, self.postponed = [], [], []
        self.is_late = False
        removed = self.traversal.walk(0, self.visit, self.begin_late_phase)
        reachable = self.reachable()
        assert sorted(self.handled) == sorted(reachable)
        assert removed == self.known - reachable
        self.known = reachable

    def begin_late_phase(self):
        self.is_late = True
        return self.postponed

    def must_wait(self, key):
        return key and key % 7 == 0 and not self.is_late

    def handle(self, keys):
        links = [link for key in keys for link in self.links[key]]
        self.handled += keys
        self.alive.update(links)
        return links

    def visit(self, keys):
        assert self.alive.issuperset(keys)
        self.visited += keys
        self.postponed += filter(self.must_wait, keys)
        keys = [key for key in keys if not self.must_wait(key)]
        quiet = [key for key in keys if key and self.rng.random() < self.quiet_share]
        batches = [self.batch(quiet[start : start + 4]) for start in range(0, len(quiet), 4)]
        return Visited(self.handle(keys), batches)

    def batch(self, keys):
        expected = {key: list(self.links[key]) for key in keys}
        links = [link for key in keys for link in expected[key]]
        return Batch(keys, links, functools.partial(self.check, expected))

    def check(self, expected):
        assert self.alive.issuperset(expected)
        assert not any(map(self.must_wait, expected))
        if any(self.links[key] != links for key, links in expected.items()):
            return False
        self.handle(expected)
        return True


@pytest.mark.parametrize("seed", range(12))
def test_traversal_equals_a_plain_search(seed):
    rng = random.Random(seed)
    keys = range(rng.choice([12, 40, 120]))
    graph = Graph({key: rng.sample(keys, rng.randrange(5)) for key in keys}, rng)
    for step in range(200):
        for key in rng.sample(keys, rng.choice([0, 0, 1, 4])):
            graph.links[key] = rng.sample(keys, rng.randrange(5))
        if step % 25 == 0:
            graph.links[0] = rng.sample(keys, 3)
        invalid = set(rng.sample(keys, step % 9 == 0))
        graph.traversal.invalidate(invalid)
        graph.walk()
        assert invalid & graph.known <= set(graph.visited)


def test_quiet_tree_is_entered_only_at_its_top():
    links = {key: list(range(4 * key + 1, min(4 * key + 5, 400))) for key in range(400)}
    graph = Graph(links, random.Random(0), quiet_share=1)
    for _ in range(3):
        graph.walk()
    batches = graph.traversal.batches()
    assert graph.visited == [0]
    assert {key for batch in batches for key in batch.entrances | batch.exits} == {1, 2, 3, 4}
