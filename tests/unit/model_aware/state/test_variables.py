"""The loop's variables are saved and restored with the replicated values."""

import numpy as np
import pytest
import torch

from keepstep.model_aware.replicas.extras import ReplicatedExtras
from keepstep.model_aware.replicas.inventory import ReplicaInventory
from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.state.variables import OTHER_VARIABLES, TRAINING_VARIABLES, GlobalVariable, is_plain
from keepstep.worker.tensors import serialization


def carry(protected, function, places, carrier=TRAINING_VARIABLES):
    protected.carried[carrier] = protected.variables[carrier]
    protected.carried[carrier].bind(function.__code__, places)


def stored(protected):
    return serialization.from_bytes(serialization.to_bytes(protected.values()))


def test_locals_globals_and_cells_return_to_their_saved_values():
    namespace = {"rate": np.float32(0.5)}
    shared = 1

    def train():
        nonlocal shared
        weight, other = 1.0, "before"
        cell = train.__closure__[train.__code__.co_freevars.index("shared")]
        protected = Protected()
        carry(
            protected, train, {"weight": "weight", "rate": GlobalVariable(namespace, "rate"), "shared": cell}
        )
        weight = torch.tensor(2.0)
        saved = stored(protected)
        weight += 1
        namespace["rate"], shared, other = None, 7, "after"
        protected.load_values(saved)
        return weight, other

    assert train() == (torch.tensor(2.0), "after")
    assert (type(namespace["rate"]), namespace["rate"], shared) == (np.float32, 0.5, 1)


def test_resume_keeps_an_edit_only_of_a_variable_that_training_has_not_changed():
    def train(count, weight, checkpoint=None):
        protected = Protected()
        if checkpoint is not None:
            protected.load_values(checkpoint)
        carry(protected, train, {"count": "count", "weight": "weight"})
        count += 10
        return (count, weight), stored(protected)

    _, checkpoint = train(0, 1.0)
    assert train(5, 0.5, checkpoint)[0] == (20, 0.5)


def test_last_values_outlast_the_loops_function():
    protected = Protected()

    def train():
        count = 3
        carry(protected, train, {"count": "count"})
        return count, stored(protected)

    assert train()[1] == stored(protected)


@pytest.mark.parametrize("value", [[1], {}, "x" * 1000, (1, [2]), torch.ones(1), np.ones(1), object()])
def test_mutable_or_large_value_is_not_plain(value):
    assert not is_plain(value)


@pytest.mark.parametrize(
    ("carrier", "differed", "label_count"),
    [(TRAINING_VARIABLES, {TRAINING_VARIABLES: False}, 0), (OTHER_VARIABLES, {}, 1)],
)
def test_lost_change_after_the_update_counts_only_for_a_known_variable(carrier, differed, label_count):
    def rank(increment):
        protected, namespace = Protected(), {"total": 0}
        extras = ReplicatedExtras(protected, ReplicaInventory(protected))
        carry(protected, rank, {"total": GlobalVariable(namespace, "total")}, carrier)
        for _ in range(2):
            extras.at_boundary()
            at_barrier = extras.at_barrier()
            namespace["total"] += increment
        return protected, extras, at_barrier

    _, _, lost = rank(1)
    protected, extras, source = rank(2)
    assert extras.apply(lost, source, ()) == differed
    assert len(protected.inexact.reasons()) == label_count
