"""Tensor checksums, and the merge of a lost rank's values into a replica's."""

import random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from keepstep.core.replicas.comparison import ReplicaKind
from keepstep.model_aware.replicas.extras import ReplicatedExtras
from keepstep.model_aware.replicas.inventory import ReplicaInventory
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.tensors.checksums import as_bytes, checksums


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int8])
@pytest.mark.parametrize("shape", [(), (7,), (1018,), (33, 301)])
def test_checksum_detects_flipped_bits(dtype, shape):
    chooser = random.Random(0)
    variants = {"original": torch.ones(shape, dtype=dtype)}
    bits = 8 * variants["original"].nbytes
    for bit in {0, bits - 1, *(chooser.randrange(bits) for _ in range(50))}:
        variants[str(bit)] = variants["original"].clone()
        as_bytes(variants[str(bit)])[bit // 8] ^= 1 << bit % 8
    assert len(set(checksums(variants).values())) == len(variants)


def test_checksum_depends_on_order_but_not_on_alignment_or_strides():
    data = torch.arange(5001.0)[1:]
    strided = torch.stack([data, data], 1)[:, 0]
    sums = checksums(
        {"view": data, "copy": data.clone(), "strided": strided, "flip": data.flip(0), "none": data[:0]}
    )
    assert sums["view"] == sums["copy"] == sums["strided"] != sums["flip"]


def annex_of(log):
    protected = Protected()
    protected.add(log=log)
    return ReplicatedExtras(protected, ReplicaInventory(protected)), protected


def test_rank_lost_during_the_update_keeps_its_own_values_and_gets_the_shared_ones():
    lost, _ = annex_of({"updates": 4, "tokens": 11})
    replica, _ = annex_of({"updates": 4, "tokens": 99, "best": 0.5})
    copied = {"updates": 5, "tokens": 99, "best": 0.5}
    assert annex_of(copied)[0].apply(lost.at_barrier(), replica.at_barrier(), ()) == {"log": True}
    assert copied == {"updates": 5, "tokens": 11}


def test_values_that_change_after_the_update_are_not_claimed_exact():
    log = {"tokens": 1}
    lost, _ = annex_of(log)
    lost.at_barrier()
    log["tokens"] += 1
    lost.at_boundary()
    base = annex_of({"tokens": 9})[0].at_barrier()
    assert annex_of({"tokens": 10})[0].apply(lost.at_barrier(), base, ()) == {"log": False}


def test_shared_value_that_changes_after_the_update_keeps_other_keys_exact():
    log = {"tokens": 1, "updates": 0}
    lost, _ = annex_of(log)
    lost.at_barrier()
    log["updates"] += 1
    lost.at_boundary()
    base = annex_of({"tokens": 9, "updates": 1})[0].at_barrier()
    assert annex_of({"tokens": 9, "updates": 2})[0].apply(lost.at_barrier(), base, ()) == {"log": True}


def test_script_write_to_a_frozen_ddp_parameter_is_not_corruption():
    net = torch.nn.ModuleDict(
        {name: torch.nn.Linear(8, 8, bias=False) for name in ("head", "base", "target")}
    )
    net.requires_grad_(False).head.requires_grad_(True)
    protected = Protected()
    protected.add(net=net, optimizer=torch.optim.SGD(net.head.parameters()))
    with patch("keepstep.model_aware.replicas.inventory.find_wrappers") as wrappers:
        wrappers.return_value = [SimpleNamespace(module=net, buffers=net.buffers, parameters_to_ignore=())]
        inventory = ReplicaInventory(protected)
    net.target.weight.data.lerp_(net.head.weight.data, 0.1)
    as_bytes(net.base.weight.data)[0] ^= 1
    table = inventory.table(lambda name: True)
    assert (table["net.base.weight"].kind, table["net.target.weight"].kind) == (
        ReplicaKind.SYNCHRONIZED,
        ReplicaKind.UNMANAGED,
    )


def test_replacement_inherits_lasting_reasons_for_inexactness():
    (lost, before), (replacement, after) = annex_of({}), annex_of({})
    before.inexact.mark("lasting")
    before.inexact.mark("past", once=True)
    replacement.apply(lost.at_boundary(), b"", ())
    assert after.inexact.take_reason() == after.inexact.take_reason() == "lasting"
