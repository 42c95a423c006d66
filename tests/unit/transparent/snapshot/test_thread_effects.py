"""Which random draws of a thread count as changes of PyTorch's default generator."""

from types import SimpleNamespace

import pytest
import torch

from keepstep.transparent.snapshot.interpreter.thread_effects import ThreadEffects


def changes_default_generator(body):
    own = torch.Generator()
    namespace = {
        "__name__": "feeder",
        "torch": torch,
        "own": own,
        "alias": torch.default_generator,
        "seeded": SimpleNamespace(source=own),
        "unseeded": SimpleNamespace(source=None),
    }
    exec(f"def draw(n, given=None):\n {body}", namespace)
    effects = ThreadEffects([], [namespace["draw"]], {}, ())
    return id(torch.default_generator) in effects.objects and effects.may_change(torch.default_generator)


@pytest.mark.parametrize(
    "body",
    [
        "torch.rand(n)",
        "torch.rand(n, generator=None)",
        "torch.rand(n, generator=None, out=own)",
        "torch.rand(n, generator=torch.default_generator)",
        "torch.rand(n, generator=torch.manual_seed(n))",
        "torch.rand(n, generator=alias)",
        "torch.rand(n, generator=given)",
        "torch.rand(n, generator=unseeded.source)",
        "torch.rand(n, generator=unseeded.source); seeded.source",
        "torch.rand(n, generator=None if n else own)",
        "return torch.rand(n, generator=own if n else None)",
        "if n: given = torch.Generator()\n torch.rand(n, generator=given)",
        "made = None\n if n: made = torch.Generator()\n torch.rand(n, generator=made)",
        "made = own\n made, n = given\n torch.rand(n, generator=made)",
        "torch.rand(n); dict(generator=own)",
        "torch.rand(n).normal_(generator=own)",
        "torch.rand(n, generator=own) + torch.rand(n)",
        "[torch.rand(n, generator=unseeded.source) for _ in range(n)]",
        "torch.empty(n).uniform_(generator=torch.default_generator)",
    ],
)
def test_draw_that_may_use_the_default_generator_counts(body):
    assert changes_default_generator(body)


@pytest.mark.parametrize(
    "body",
    [
        "torch.rand(n, generator=own)",
        "torch.rand(n, generator=seeded.source, dtype=None, device=str(n))",
        "torch.rand(n, generator=own.manual_seed(n))",
        "torch.rand(n, generator=torch.Generator().manual_seed(n))",
        "made = torch.Generator(); made.manual_seed(n); torch.rand(n, generator=made)",
        "made = seeded.source\n for _ in range(n): torch.rand(1, generator=made, out=given)",
    ],
)
def test_draw_with_another_generator_does_not_count(body):
    assert not changes_default_generator(body)
