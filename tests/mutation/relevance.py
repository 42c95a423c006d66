"""Ranks the files of unit tests by how likely they are to catch a mutant.

The ranking is a guess. A wrong guess can report a survivor that a distant test would catch, but never a false catch.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.mutation.mutants import PACKAGE, Mutant, git

FOLDERS = ("tests/unit", "tests/scenarios", "tests/sim")
_NEARBY_LINES = 4
_WORD_WEIGHT = 3  # for each word in the lines around the mutant
_WORD = re.compile(r"\w{4,}")
_IMPORT = re.compile(r"\bfrom ([\w.]+) import (\([^)]*\)|.*)")


class Relevance:
    """An index of the checkout's unit tests and imports."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._texts = {
            str(path.relative_to(root)): path.read_text()
            for folder in (PACKAGE, *FOLDERS, "tests/support")
            for path in (root / folder).rglob("*.py")
        }
        self._tests = {path for path in self._texts if path.startswith(FOLDERS) and "/test_" in path}
        self._words = {test: set(_WORD.findall(self._texts[test])) for test in self._tests}
        self._imports = {path: _imported_names(text) for path, text in self._texts.items()}

    def nearest_first(self, mutant: Mutant) -> list[str]:
        """Return all test files. Each clue has one vote, which the files that it points to share."""
        votes: Counter[str] = Counter()
        for clue in self._clues(mutant):
            tests = clue & self._tests
            votes.update({test: 1 / len(tests) for test in tests})
        lines = self._texts[mutant.path].splitlines()
        nearby = lines[max(0, mutant.node.lineno - 1 - _NEARBY_LINES) : mutant.node.lineno + _NEARBY_LINES]
        factors = Counter(self._tests)
        for word in sorted({mutant.function, *_WORD.findall(" ".join(nearby))}):
            tests = {test for test in self._tests if word in self._words[test]}
            # A shared word may be a coincidence, so it only strengthens the other clues.
            factors.update({test: _WORD_WEIGHT / len(tests) for test in tests})
        return sorted(self._tests, key=lambda test: (-votes[test] * factors[test], test))

    def _clues(self, mutant: Mutant) -> Iterator[set[str]]:
        mirrored = Path("tests/unit", os.path.relpath(mutant.path, PACKAGE))
        for folder in mirrored.parents[:-2]:
            inside = {test for test in self._tests if test.startswith(f"{folder}/")}
            yield inside
            # A file that is named after the module, or after the package that contains it.
            yield {f"{folder}/test_{Path(mirrored.relative_to(folder).parts[0]).stem}.py"}
        importers = self._importers({mutant.path})
        yield importers
        yield self._importers(importers)
        yield self._committed_with(mutant)

    def _importers(self, paths: set[str]) -> set[str]:
        modules = {path.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for path in paths}
        return {path for path, imported in self._imports.items() if imported & modules}

    def _committed_with(self, mutant: Mutant) -> set[str]:
        """Return the files that changed together with the mutant's line."""
        if git(self._root, "ls-files", mutant.path):
            blame = git(self._root, "blame", "--porcelain", f"-L{mutant.node.lineno},+1", mutant.path)
            commit = blame.split()[0]
            if commit.strip("0"):  # zeros stand for an uncommitted line
                return set(git(self._root, "show", "--name-only", "--format=", commit).splitlines())
        return set(git(self._root, "ls-files", "--modified", "--others", "--exclude-standard").splitlines())


def _imported_names(text: str) -> set[str]:
    """Search the text instead of parsing it, because tests also keep scripts in strings."""
    found = set(re.findall(rf"{PACKAGE}(?:\.\w+)+", text))
    for module, names in _IMPORT.findall(text):
        found.update([module, *(f"{module}.{name}" for name in re.findall(r"\w+", names))])
    return found
