"""Restoring a prefetching loader that has given few or no batches since its position was saved."""

import pytest

from keepstep.transparent.loaders.prefetching.positions import END, entry_of, repeat_entries
from keepstep.transparent.loaders.prefetching.prefetcher import PositionMethods, Prefetcher


class Loader:
    def __init__(self, prefetched):
        self.prefetched = prefetched

    def __iter__(self):
        return iter(())

    def state_dict(self):
        return {"prefetched": self.prefetched}

    def load_state_dict(self, state):
        self.prefetched = state["prefetched"]


def prefetcher(prefetched, last_checksum):
    loader = Loader(prefetched)
    made = Prefetcher(lambda: loader, PositionMethods("state_dict", "load_state_dict"))
    made.last_checksum = last_checksum
    return made


@pytest.mark.parametrize(
    ("checksums", "prefetched", "is_exact"),
    [
        pytest.param((7, 7), 3, True, id="same batch, fuller queue"),
        pytest.param((7, 8), 2, False, id="other batch, same state"),
        pytest.param((None, None), 2, True, id="no batch, same state"),
        pytest.param((None, None), 3, False, id="no batch, other state"),
    ],
)
def test_last_batch_outweighs_the_state_in_judging_a_warm_up(checksums, prefetched, is_exact):
    rank = prefetcher(2, checksums[0])
    rank.save_if_due()
    spare = prefetcher(prefetched, checksums[1])
    spare.restore(rank.capture())
    spare.resume()
    assert (spare.catch_up() is None) == is_exact
    assert spare.last_checksum == rank.last_checksum


@pytest.mark.parametrize(
    ("expected", "batches", "is_same"),
    [([], [], True), ([], ["a"], False), (["a"], [], False), (["a", "b"], ["b"], True)],
)
def test_end_of_an_iteration_alone_matches_only_if_no_batch_preceded_it(expected, batches, is_same):
    assert repeat_entries([*map(entry_of, expected), END], None, batches.__iter__, "a loader") == is_same


@pytest.mark.parametrize(
    ("last_checksum", "reason"), [(7, "leaves out its attribute tokens"), (8, "had given no batch")]
)
def test_counter_that_differs_is_named_unless_the_position_is_uncertain_too(last_checksum, reason):
    rank = prefetcher(2, 7)
    rank.counters["tokens"] = 512
    rank.save_if_due()
    spare = prefetcher(2, last_checksum)
    spare.loader().tokens = 0
    spare.restore(rank.capture())
    spare.resume()
    assert reason in spare.catch_up()
