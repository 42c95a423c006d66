"""State that Python 3.14 stores differently: borrowed and tagged references, tuple hashes and lazy annotations."""

# ruff: noqa: F821

import contextlib
import itertools
import sys
import typing
import weakref


class Key:
    number = -1

    def __hash__(self):
        return self.number


class Options:
    Unit = float
    rate: Unit = 0.5
    seen: list | None = None

    def scaled(self, factor: Unit) -> Unit:
        return self.rate * factor


def handling(items):
    for item in items[1:]:
        try:
            try:
                raise KeyError(item)
            except KeyError:
                with contextlib.nullcontext():
                    yield [items, (yield item)][0][:1]
                raise
        except KeyError as error:
            yield error.args, error.__context__ is None


def pass_on(batch):
    """`batch` is dead here, so a restore keeps the replacement's own, which the caller no longer holds."""
    sys.watched = weakref.ref(batch)
    commit()
    assert sys.watched() is not None


def main():
    log, source = [], handling([0, 1, 2, 3])
    for step, (letter, group) in enumerate(itertools.groupby("aabbbccdee")):
        key = Key()
        key.number, key.table = step, {}
        key.table[key, letter] = step  # a restore meets the tuple before its key has a number
        items, batch, flag = {step}, set(range(step, 2000)), step % 2 == 0 or None
        log.append((next(source), next(group), items, run(batch, items, flag)))
        log.append((list(group), key.table.get((key, letter)), min(batch), flag is None))
    return log


def run(batch, items, flag):
    pass_on(batch)
    return sorted(items), flag is True


total: int = 0
outcome = main()
report((outcome, typing.get_type_hints(Options), Options.scaled.__annotations__))
