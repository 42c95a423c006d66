"""A model-aware recovery undoes the interrupted iteration's changes of files."""

import pytest

from tests.integration.jobs import SCRIPT, run_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


@pytest.mark.parametrize("at", ["forward", "backward"])
def test_each_change_happens_once_on_the_survivor_and_on_the_replaced_rank(at, tmp_path):
    (folder := tmp_path / "files").mkdir()
    words = [str(SCRIPT.with_name("repeated_writes.py")), str(folder)]

    job = run_job(tmp_path / "run", words, ranks=2, spares=1, faults=[f"rank=0,step=5,at={at}"])

    assert job.status == 0 and len(job.ledger("incident_closed")) == 1, job.output
    rows = "".join(f"{number}\n" for number in range(8))
    expected = dict.fromkeys(("aside", "guarded", "program", "below"), rows) | {"counter": "8"}
    assert {path.name: path.read_text() for path in folder.iterdir()} == {
        f"{name}-{rank}": text for name, text in expected.items() for rank in (0, 1)
    }
