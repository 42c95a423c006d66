"""Captures each specimen and its bound methods in one process, and restores them in a second.

    python enumeration.py LIST... FOLDER

The process that finds no snapshots in FOLDER records them. Both print one line of JSON for each case, and a
crash shows as the missing end of the output.
"""

import faulthandler
import json
import marshal
import os
import sys
import warnings
from pathlib import Path

from keepstep.transparent.integrations import catalog
from keepstep.transparent.snapshot import Heap, decode
from keepstep.transparent.snapshot.images.nodes import is_inline
from keepstep.transparent.snapshot.kinds.referents import unaccounted
from keepstep.transparent.snapshot.rules import rule_for
from keepstep.transparent.snapshot.walker import HeapWalker
from tests.unit.transparent.snapshot import specimens
from tests.unit.transparent.snapshot.driver import InlineStorages

faulthandler.enable()
catalog.declare()
warnings.simplefilter("ignore")
*lists, folder = sys.argv[1:]
os.chdir(folder)
names = vars(specimens)
if "NUMPY" in lists:
    exec("import numpy as np, torch, torch.nn.attention", names)
unlisted, described, bound_types, completed = set(), set(), set(), HeapWalker._completed


def strictly_completed(walker, obj, description):
    """Check the referents of every object of every kind, and not only where a capture does."""
    description = completed(walker, obj, description)
    described.add(type(rule_for(type(obj))).__name__ if description.kind == "rule" else description.kind)
    if description.kind not in specimens.WHOLE_KINDS:
        unlisted.update(
            f"{description.name}: {name or type(part)}" for name, part in unaccounted(obj, description)
        )
    return description


HeapWalker._completed = strictly_completed


def bound_methods(obj):
    """Return the methods that are defined in C and bound to `obj`, if it is the first of its type."""
    if type(obj) in bound_types:
        return {}
    bound_types.add(type(obj))
    bindable = (type(str.join), type(object.__init__))
    methods = {name: method for base in type(obj).__mro__[::-1] for name, method in vars(base).items()}
    return {
        name: method.__get__(obj, type(obj))
        for name, method in methods.items()
        if type(method) in bindable and method.__name__ == name
    }


def new_heap():
    heap = Heap(InlineStorages(), isolated=True)
    heap.capture((), None)  # what follows is not part of the script's start-up
    return heap


def outcome(use, value, methods):
    bound = {
        name: (method.__name__, is_inline(value) or method.__self__ is value)
        for name, method in methods.items()
    }
    return repr(eval(use or "observe(x)", names | {"x": value})), bound


def record(path, source, use):
    specimens.KEPT.clear()
    unlisted.clear()
    value, heap = eval(source, dict(names) if ":=" in source else names), new_heap()
    methods = {} if "UNCOPYABLE" in path.name else bound_methods(value)
    snapshot = heap.capture((), (value, methods, list(specimens.KEPT)))
    if unlisted or snapshot.omissions:
        return {"unlisted": [*sorted(unlisted), *snapshot.omissions]}
    problems = list(map(str, snapshot.problems))
    if problems or "UNCOPYABLE" in path.name:
        return {"problems": problems or new_heap().obstacles(decode(snapshot.pages))}
    path.write_bytes(marshal.dumps(snapshot.pages))
    return {"outcome": outcome(use, value, methods)}


def restore(path, use):
    value, methods, _kept = new_heap().restore(decode(marshal.loads(path.read_bytes())), ())
    return {"outcome": outcome(use, value, methods)}


is_recording = not any(Path().glob("*.pages"))
for name in lists:
    for number, line in enumerate(filter(None, map(str.strip, names[name].splitlines()))):
        source, _, use = line.partition(" => ")
        path = Path(f"{name}-{number}.pages")
        if is_recording or path.exists():
            print(file=sys.stderr, end=f"{line}\n")
            try:
                result = record(path, source, use) if is_recording else restore(path, use)
            except Exception as error:
                result = {"error": repr(error)}
            print(json.dumps([name, line, result]), flush=True)
print(json.dumps(["described", "", sorted(described)]))
