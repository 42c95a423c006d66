"""A mirror that a rebuild could not use is reported while its rank trains. `test_dtensors.py` has more cases."""

import pytest
import torch

from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.shard import structure
from tests.support.mirrored_rank import Rank
from tests.support.mirrors import mirror_nodes

pytestmark = pytest.mark.slow

in_both_modes = pytest.mark.parametrize("resumes_script", [False, True])


@pytest.fixture
def rank(resumes_script):
    with mirror_nodes("a") as nodes, Rank(nodes, resumes_script=resumes_script) as rank:
        rank.check_rebuilds = False
        yield rank


def reported_reason(rank):
    report = rank.reports[-1]
    assert (report.failure, report.covered_on, rank.covered) == ("unsupported", "", False)
    return report.reason


@in_both_modes
def test_state_under_a_key_that_a_rebuild_cannot_use_is_reported(rank):
    assert rank.start().train(2).covered
    rank.optimizers[0].state[rank.model.rare.bias]["factor", 0] = torch.ones(3)
    assert "a rebuild of the optimizer state would fail (TypeError" in reported_reason(rank.train(1))


@in_both_modes
def test_bases_that_omit_elements_are_reported(rank, monkeypatch):
    parts = MirrorLayout.base_parts

    def without_variances(layout, group, contents):
        return (part for part in parts(layout, group, contents) if part.address[2] != "exp_avg_sq")

    monkeypatch.setattr(MirrorLayout, "base_parts", without_variances)
    reason = reported_reason(rank.start().train(2))
    assert (
        reason
        == "the mirror holds 0 elements of the state exp_avg_sq of optimizer0[0][0], and a rebuild needs 4816"
    )


@in_both_modes
def test_check_runs_only_for_a_new_structure_and_allocates_no_state(rank, monkeypatch):
    checked = []
    install = structure.install

    def spy(shard, contents, described):
        checked.append({tensor.device.type for name in contents.tensors for _, tensor in contents.bulk(name)})
        install(shard, contents, described)

    monkeypatch.setattr(structure, "install", spy)
    assert rank.start().train(12).covered
    assert checked == [{"meta"}] * 3  # without state, with it, and with that of the rare layer
