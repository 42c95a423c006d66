"""Random state is restored exactly, and every change to it is detected."""

from __future__ import annotations

import random
from collections.abc import Callable

import numpy as np
import pytest
import torch

from keepstep.worker.tensors import rng, serialization

DRAWS: dict[str, Callable[[], object]] = {
    "random.random": random.random,
    "random.gauss": lambda: random.gauss(0.0, 1.0),
    "numpy.rand": lambda: np.random.rand(2).tolist(),
    "numpy.randn once": lambda: float(np.random.randn()),
    "numpy.randn thrice": lambda: np.random.randn(3).tolist(),
    "torch.randn": lambda: torch.randn(3).tolist(),
    "torch.randn once": lambda: torch.randn(1).tolist(),
    "torch.rand": lambda: torch.rand(3).tolist(),
    "torch.normal, double": lambda: torch.empty(1, dtype=torch.float64).normal_().tolist(),
}


@pytest.mark.parametrize("name", DRAWS)
def test_every_draw_after_a_capture_can_be_repeated(name: str) -> None:
    draw = DRAWS[name]
    taken = []
    for _ in range(6):
        taken.append((rng.capture(), draw()))
    for state, value in reversed(taken):
        rng.restore(state)
        assert draw() == value


@pytest.mark.parametrize("name", DRAWS)
def test_packed_state_changes_only_after_a_draw(name: str) -> None:
    packer = rng.Packer()
    for _ in range(4):
        before = packer.pack(rng.capture())
        assert before == packer.pack(rng.capture())
        DRAWS[name]()
        assert before != packer.pack(rng.capture())


def test_an_unchanged_generator_is_not_packed_again() -> None:
    packer = rng.Packer()
    before = packer.pack(rng.capture())
    assert packer.pack(rng.capture()) is before
    torch.rand(1)
    after = packer.pack(rng.capture())
    assert after["random"] is before["random"] and after["numpy"] is before["numpy"]


def test_change_in_the_middle_of_the_state_is_detected() -> None:
    packer = rng.Packer()
    before = packer.pack(rng.capture())
    version, words, gauss = random.getstate()
    random.setstate((version, (*words[:300], words[300] ^ 1, *words[301:]), gauss))
    assert packer.pack(rng.capture())["random"] != before["random"]


BLOCK = 624  # words in a Mersenne Twister: its position repeats after this many draws


@pytest.mark.parametrize(
    "draw",
    [
        lambda: [random.getrandbits(32) for _ in range(BLOCK)],
        lambda: np.random.randint(0, 2**32, BLOCK, dtype=np.uint32),
        lambda: [torch.randint(0, 2**31, (1,)) for _ in range(BLOCK)],
        lambda: torch.manual_seed(int(torch.initial_seed()) + 1),
    ],
)
def test_full_block_of_draws_is_detected(draw: Callable[[], object]) -> None:
    random.seed(1), np.random.seed(1), torch.manual_seed(1)
    random.random(), np.random.rand(), torch.rand(1)
    for _ in range(3):
        before = {name: rng.Packer().pack(rng.capture())[name] for name in ("torch", "random", "numpy")}
        draw()
        now = rng.Packer().pack(rng.capture())
        truly = {
            "torch": bytes(torch.get_rng_state().numpy()),
            "random": serialization.to_bytes(random.getstate()),
            "numpy": serialization.to_bytes(np.random.get_state()),
        }
        assert now == truly
        assert sum(now[name] != before[name] for name in now) == 1


@pytest.mark.parametrize("name", DRAWS)
def test_packed_state_is_restored_exactly(name: str) -> None:
    draw = DRAWS[name]
    for _ in range(3):
        packed = rng.Packer().pack(rng.capture())
        value = draw()
        rng.restore({part: rng.unpacked(part, data) for part, data in packed.items()})
        assert draw() == value
