"""The parts, identities and digests of a rank's state manifest."""

from __future__ import annotations

import torch
from torch import nn

from keepstep.core.replicas.table import PER_RANK
from keepstep.model_aware.state.manifest import (
    BUFFERS,
    OPTIMIZER,
    OTHER_RANK_STATE,
    PARAMETERS,
    VALUES,
    StateSummary,
)
from keepstep.model_aware.state.registry import Protected


def trained(width: int = 4, seed: int = 0) -> Protected:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, width), nn.BatchNorm1d(width))
    model.register_buffer("table", torch.arange(6.0))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.randn(5, 3)).sum().backward()
    optimizer.step()
    protected = Protected()
    protected.add(model=model, optimizer=optimizer, totals={"batches": seed})
    protected.add_per_rank(seen={"samples": 3})
    return protected


OWN = ("model.1.running_mean", "model.1.running_var", "model.1.num_batches_tracked")


def by_part(manifest: StateSummary) -> dict:
    return {part.part: part for part in manifest.parts()}


def test_parts_list_tensor_names_sizes_and_dtypes() -> None:
    parts = by_part(StateSummary(trained(), OWN, record_bytes=10_000))
    assert set(parts) == {PARAMETERS, OPTIMIZER, BUFFERS, VALUES, PER_RANK}
    assert parts[PARAMETERS].bytes == 4 * (3 * 4 + 4 + 4 + 4)
    assert parts[PARAMETERS].largest["model.0.weight"] == 48
    assert parts[PARAMETERS].dtypes == {"float32": 96}
    assert parts[OPTIMIZER].tensors == 3 * 4
    assert parts[OPTIMIZER].largest["optimizer/model.0.weight/exp_avg"] == 48
    assert list(parts[BUFFERS].largest) == ["model.table"]
    assert parts[PER_RANK].bytes == 10_000
    assert parts[PER_RANK].tensors == 3
    assert {"seen", OTHER_RANK_STATE, *OWN} == set(parts[PER_RANK].largest)


def test_identity_depends_on_structure_not_content() -> None:
    one, other, wider = (
        by_part(StateSummary(p, OWN)) for p in (trained(), trained(seed=1), trained(width=5))
    )
    assert {n: p.identity for n, p in one.items()} == {n: p.identity for n, p in other.items()}
    assert one[PARAMETERS].identity != wider[PARAMETERS].identity
    assert one[OPTIMIZER].identity != wider[OPTIMIZER].identity


def test_digests_identify_the_parts_that_differ() -> None:
    one, same, other = (StateSummary(p, OWN).digests() for p in (trained(), trained(), trained(seed=1)))
    assert one == same
    assert PER_RANK not in one, "per-rank state is not compared"
    differing = {part for part in one if one[part] != other[part]}
    assert differing == {PARAMETERS, OPTIMIZER, VALUES}


def test_digests_ignore_set_iteration_order() -> None:
    one, other = set([0, 3, 11]), set([11, 3, 0])  # noqa: C405  # the insertion order matters
    assert list(one) != list(other), "the test needs sets with different orders"
    found = []
    for kinds in (one, other):
        protected = trained()
        protected.add(log={"kinds": kinds, "all": {frozenset(kinds), "a", 1}})
        found.append(StateSummary(protected, OWN).digests())
    assert found[0] == found[1]
    kinds.add(4)
    assert found[0] != StateSummary(protected, OWN).digests()


def test_digest_samples_both_ends_of_a_large_tensor() -> None:
    found = []
    for place in (None, 0, -1):
        protected, model = Protected(), nn.Linear(1, 100_000, bias=False)
        nn.init.zeros_(model.weight)
        if place is not None:
            with torch.no_grad():
                model.weight[place] = 1.0
        protected.add(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1))
        found.append(StateSummary(protected, ()).digests()[PARAMETERS])
    assert len(set(found)) == 3


def test_number_of_listed_names_is_limited() -> None:
    protected = Protected()
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(40)))
    protected.add(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1))
    part = by_part(StateSummary(protected, ()))[PARAMETERS]
    assert part.tensors == 80
    assert len(part.largest) == 24
