"""Every library and kind of parallelism that the README claims has a case in tests/promises.md."""

import re

import pytest

from tests.support.lanes import ROOT
from tests.support.promises import read_proofs


@pytest.mark.parametrize("subject", ["Scripts", "Parallelism"])
def test_what_the_readme_supports_is_proven(subject):
    [line] = re.findall(rf"(?m)^- \*\*{subject}:\*\* (.*)\.$", (ROOT / "README.md").read_text())
    names = re.split(r",? and |, | or ", line.lower())
    claims = "\n".join(proof.claim.lower() for proof in read_proofs(ROOT))
    assert [name for name in names if not re.search(rf"\b{name}\b", claims)] == []


def test_each_promise_makes_sense_without_the_row_above():
    claims = [proof.claim for proof in read_proofs(ROOT)]
    assert [claim for claim in claims if re.match(r"(So|Nor|That|These|It)\b", claim)] == []
