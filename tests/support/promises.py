"""Reads the test cases that tests/promises.md names, and the suite that runs each of them."""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass
from pathlib import Path

PAGE = "tests/promises.md"
GATE = "gate"
PROMISES = "promises"
CASE = re.compile(r"`([\w/]+\.py(?:::[^`]+)?)`")


@dataclass(frozen=True, slots=True)
class PromiseProof:
    """A promise or a supported library, and one test that proves it.

    Attributes:
        nodeid: A function, one case of a parametrized function, a class or a file.
        suite: `GATE` or `PROMISES`.
    """

    claim: str
    suite: str
    nodeid: str

    @property
    def path(self) -> str:
        return self.nodeid.partition("::")[0]

    def includes(self, nodeid: str) -> bool:
        return nodeid == self.nodeid or nodeid.startswith((f"{self.nodeid}[", f"{self.nodeid}::"))

    def describe_missing(self) -> str:
        return f"{PAGE}: '{self.claim}' has no case, because {self.nodeid} was not collected"


@functools.cache
def read_proofs(root: Path) -> tuple[PromiseProof, ...]:
    """Return the cases of every table whose last column is "Test".

    Raises:
        ValueError: A row names no suite, no case, or a file that does not exist.
    """
    proofs = []
    for block in (root / PAGE).read_text(encoding="utf-8").split("\n\n"):
        heading, *rows = block.strip().split("\n")
        if not heading.endswith("| Test |"):
            continue
        for row in rows[1:]:
            claim, suite = (cell.strip() for cell in row.split("|")[1:3])
            if suite not in (GATE, PROMISES):
                raise ValueError(f"{PAGE}: '{claim}' has the suite '{suite}'. Name '{GATE}' or '{PROMISES}'")
            cases = CASE.findall(row)
            if not cases:
                raise ValueError(f"{PAGE}: '{claim}' has no case. Name one as `FILE.py::TEST`")
            proofs += [PromiseProof(claim, suite, f"tests/{case}") for case in cases]
    for proof in proofs:
        if not (root / proof.path).is_file():
            raise ValueError(proof.describe_missing())
    return tuple(proofs)
