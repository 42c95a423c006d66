"""Large containers: constant, shuffled, growing, made anew and changed."""
# ruff: noqa: F821  (the driver provides `commit` and `report`)

import dataclasses
import random
import zlib


@dataclasses.dataclass
class Example:
    ids: list


random.seed(0)
constant = [{"ids": list(range(i, i + 400))} for i in range(6000)]  # too large to be stored
shuffled = [Example([i]) for i in range(2000)]
changing = [{"visits": 0} for _ in range(2000)]
vocabulary = {f"word{i}": i for i in range(3000)}
losses, text = [0.5] * 3000, "abc" * 100_000
outcome, unseen = [], set(range(0, 150_000, 64))
for epoch in range(2):
    random.shuffle(shuffled)
    subset = random.sample(constant, 1500)
    fresh = tuple([epoch, i] for i in range(1100))
    for step in range(4):
        example = constant[step]
        commit()
        changing[random.randrange(2000)]["visits"] += 1
        unseen.add(step * 4096 + 1)
        losses.append(random.random())
        vocabulary[f"new{step}"] = epoch
        state = shuffled, changing, vocabulary, losses, fresh, subset[step], text, unseen.pop(), list(unseen)
        outcome.append((zlib.crc32(repr(state).encode()), example is constant[step], subset[0] in constant))
report(outcome)
