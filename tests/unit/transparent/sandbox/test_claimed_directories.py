"""A warm-up may create a directory that the job has already made."""

from keepstep.transparent.sandbox import hiding
from keepstep.transparent.sandbox.history import History


def rules_since(started_ns, tmp_path):
    return hiding.Hiding(History(started_ns, first_commit_ns=started_ns), lambda path: False, str(tmp_path))


def test_claimed_directory_becomes_visible_without_its_contents(tmp_path):
    folder = tmp_path / "runs" / "first"
    output = folder / "metrics"
    output.mkdir(parents=True)
    rules = rules_since(1, tmp_path)

    def hidden():
        return [path for path in (folder.parent, folder, output) if rules.hides(str(path), path.stat())]

    assert len(hidden()) == 3
    assert rules.claim(str(folder), folder.stat())
    assert hidden() == [output]
    assert not rules.claim(str(folder), folder.stat()), "a second mkdir fails, as it would in the rank"


def test_directory_that_is_older_than_the_job_cannot_be_claimed(tmp_path):
    assert not rules_since(2**63, tmp_path).claim(str(tmp_path), tmp_path.stat())
