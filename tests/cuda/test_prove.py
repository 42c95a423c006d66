"""`keepstep prove` compares the losses of a nondeterministic FSDP2 script, although they are on GPUs."""

from __future__ import annotations

import pytest

from tests.integration.operations.test_prove import prove_noisy

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]


@pytest.mark.parametrize(
    ("cases", "expected"), [([], (3, "equal")), (["hidden"], (1, "different"))], ids=["noisy", "hidden"]
)
def test_default_fault_leaves_losses_to_compare(tmp_path, cases, expected):
    code, result, output = prove_noisy(tmp_path, ["--kill=rank=1,step=7", "--spares=0"], "cuda", *cases)
    assert (code, result["comparison"]["result"]) == expected, output
    assert result["incidents"][0]["comparison"]["loss_ranks"] == 2, output
