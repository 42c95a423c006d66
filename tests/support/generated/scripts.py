"""Builds a small script from a seed. It calls `commit()` once per step, and passes all that it has read to `report()`."""

import random
import re
import textwrap
from typing import NamedTuple

from tests.support.generated.catalog import KINDS, MODULE, PLACES, PRELUDE, SHARINGS

STEPS = 10
SETUP = -1  # in place of a step


class Piece(NamedTuple):
    """An object in one place, and a second way to reach it in another. The script reads both in every step.

    Attributes:
        made: The steps that make the object, and replace an earlier one.
        shared: The steps that derive the alias from the object.
        changed: The steps that change the object itself.
        changed_by_alias: The steps that change it through the alias.
    """

    kind: str
    place: str
    sharing: str
    alias_place: str
    made: tuple[int, ...] = (SETUP,)
    shared: tuple[int, ...] = (SETUP,)
    changed: tuple[int, ...] = (2, 8)
    changed_by_alias: tuple[int, ...] = (9,)


class Script(NamedTuple):
    """`failures` are the steps at whose commit points a replacement takes over, each from the one before."""

    pieces: tuple[Piece, ...]
    failures: tuple[int, ...] = (4, 6)
    in_function: bool = True


def random_script(seed):
    rng = random.Random(seed)
    pieces = tuple(_random_piece(rng) for _ in range(rng.choice([1, 2, 3])))
    failures = tuple(sorted(rng.sample(range(1, STEPS - 2), 2)))
    return Script(pieces, failures, in_function=rng.random() < 0.5)


def _random_piece(rng):
    kind = rng.choice(list(KINDS))
    traits = KINDS[kind].traits.split()
    general = [name for name, sharing in SHARINGS.items() if not sharing.needs]
    specific = [name for name, sharing in SHARINGS.items() if sharing.needs in traits]
    sharing = rng.choice(rng.choice([["same object"], general, specific or general, specific or general]))
    made = rng.choice([SETUP, SETUP, rng.randrange(5)])
    shared = rng.choice([made, rng.randrange(made, 6)])
    renewed = tuple(range(shared + 1, STEPS, rng.choice([1, 3]))) if rng.random() < 0.2 else ()

    is_quiet = rng.random() < 0.4  # an earlier change would draw attention to the object

    def some_steps(first):
        """The last steps follow the failures, so a change in them shows whether sharing has survived."""
        chance = 0 if is_quiet else rng.choice([0, 0.2, 1])
        return tuple(step for step in range(first + 1, STEPS) if step >= STEPS - 2 or rng.random() < chance)

    return Piece(
        kind=kind,
        place=rng.choice(list(PLACES)),
        sharing=sharing,
        alias_place=rng.choice(list(PLACES)),
        made=(made, *renewed),
        shared=(shared, *renewed),
        changed=some_steps(made),
        changed_by_alias=some_steps(shared),
    )


def _unique(source, suffix):
    return re.sub(r"(?<=\w)@", f"_{suffix}", source)


def _with_suffix(place, suffix):
    place = place._replace(store=place.store or f"{place.load} = x")
    return place._make(_unique(source, suffix) for source in place)


class _Source(NamedTuple):
    setup: list[str]
    module_setup: list[str]
    step: list[str]


def _piece_source(piece, number):
    kind = KINDS[piece.kind]
    sharing = SHARINGS[piece.sharing]
    owner = _with_suffix(PLACES[piece.place], f"{number}a")
    alias = _with_suffix(PLACES[piece.alias_place], f"{number}b")
    read_alias = f"(lambda x: {sharing.read})(x)" if sharing.read else f"read@({sharing.unwrap})"
    setup = [
        f"# {piece}",
        kind.setup,
        owner.setup,
        alias.setup,
        f"def change@(x, step):\n    {kind.change}",
        f"def read@(x):\n    return {kind.read}",
    ]
    alias_steps = () if sharing.read else piece.changed_by_alias
    step = [
        f"if step in {piece.made}: x = {kind.make}; {owner.store}",
        f"if step in {piece.shared}: x = {owner.load}; x = {sharing.share}; {alias.store}",
        f"if step in {piece.changed}: change@({owner.load}, step)",
        f"if step in {alias_steps}: x = {alias.load}; change@({sharing.unwrap}, step)",
        f"if step >= {piece.made[0]}: seen.append(repr(({number}, step, read@({owner.load}))))",
        f"if step >= {piece.shared[0]}: x = {alias.load}; seen.append(repr(({number}, step, {read_alias})))",
    ]
    return _Source(
        setup=[_unique(line, number) for line in setup if line],
        module_setup=[owner.module_setup, alias.module_setup],
        step=[_unique(line, number) for line in step],
    )


def write_files(script, folder, preamble=""):
    """Write the script, its project's module and its library. Returns the path of the script."""
    sources = [_piece_source(piece, number) for number, piece in enumerate(script.pieces)]
    step = [line for source in sources for line in source.step]
    step += ["x = None", f"if step != {SETUP}: commit()"]
    loop = f"for step in range({SETUP}, {STEPS}):\n" + textwrap.indent("\n".join(step), "    ")
    if script.in_function:
        names = ", ".join(sorted({"seen", *re.findall(r"\w*global_\w+", loop)}))
        loop = f"def train():\n    global {names}\n{textwrap.indent(loop, '    ')}\ntrain()"
    setup = [line for source in sources for line in source.setup]
    module = "\n".join([MODULE, *(line for source in sources for line in source.module_setup)])
    libraries = folder / "site-packages"
    libraries.mkdir()
    (libraries / "installed_library.py").write_text(module)
    (folder / "project_module.py").write_text(module)
    search_path = f"import sys\nsys.path[:0] = {[str(folder), str(libraries)]}"
    path = folder / "script.py"
    path.write_text("\n".join([search_path, PRELUDE, preamble, *setup, "seen = []", loop, "report(seen)\n"]))
    return path
