"""Before the script starts, a snapshot must be authentic and belong to the same program."""

from __future__ import annotations

import dataclasses
import json
import os
import sys
import types
from pathlib import Path

import pytest

from keepstep.checkpoint.signing import KEY_FILE, SECRET_VARIABLE, UntrustedError, create_key, signing_key
from keepstep.transparent.checkpointing import header as headers
from keepstep.transparent.checkpointing import start
from keepstep.transparent.checkpointing.identity import (
    DESPITE_VARIABLE,
    IdentityObserver,
    ScriptIdentity,
    explain,
    newly_named_files,
)
from keepstep.transparent.process.launch import Invocation

ARGUMENTS = ("--lr", "0.1", "--config=run.yaml", "--results", "out.json")


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "project"
    folder.mkdir()
    for name in ("train.py", "layers.py", "run.yaml", "out.json"):
        (folder / name).write_text(name)
    for name in ("train", "layers"):
        monkeypatch.setitem(
            sys.modules, f"users_{name}", module(__name__=name, __file__=str(folder / f"{name}.py"))
        )
    monkeypatch.setitem(sys.modules, "some_library", module(__version__="1.0"))
    monkeypatch.setenv("WORLD_SIZE", "2")
    for name in (DESPITE_VARIABLE, SECRET_VARIABLE):
        monkeypatch.delenv(name, raising=False)
    return folder


def module(**variables: str) -> types.ModuleType:
    made = types.ModuleType("made")
    vars(made).update(variables)
    return made


def observe(
    folder: Path, script: str = "train.py", arguments: tuple[str, ...] = ARGUMENTS
) -> IdentityObserver:
    observer = IdentityObserver(Invocation((sys.executable, "-u", script, *arguments), {}, str(folder)))
    observer.note_modules(lambda one: one in (sys.modules["users_train"], sys.modules["users_layers"]))
    return observer


def created_key(directory: Path) -> bytes:
    create_key(directory)
    return signing_key(directory)


def changes(observer: IdentityObserver, saved: ScriptIdentity) -> list[str]:
    return [change.text for change in observer.changes(saved)]


def test_same_program_matches_after_it_has_moved_and_written_its_results(project: Path) -> None:
    first = observe(project)
    (project / "out.json").write_text("step 5")
    saved = first.identity()
    moved = project.rename(project.with_name("moved"))
    assert changes(observe(moved), saved) == []


def test_source_that_is_edited_during_the_job_counts_as_it_was_imported(project: Path) -> None:
    first = observe(project)
    (project / "layers.py").write_text("edited")
    assert changes(observe(project), first.identity()) == [f"{project}/layers.py has changed"]


def test_only_edits_beyond_comments_need_the_flag(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved = observe(project).identity()
    (project / "layers.py").write_text("'Layers.'\n(layers  # a comment\n .py)")
    assert changes(observe(project), saved) == []
    assert "does not hold its old text" in changes(observe(project), dataclasses.replace(saved, texts={}))[0]
    (project / "layers.py").write_text("edited")
    monkeypatch.setenv(DESPITE_VARIABLE, "code")
    assert explain(observe(project).changes(saved)).endswith(
        "pass --resume-with-changes to apply the changes"
    )
    assert observe(project).changes(saved, with_changes=True) == []
    (project / "layers.py").write_text("def")
    assert observe(project).changes(saved, with_changes=True)[0].text.endswith("does not compile")


@pytest.mark.parametrize("keeps_old_file", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "resumes", "resumes_with_flag"),
    [
        ("import a\na.train()", "import a\na.train()", True, True),
        ("import a\na.train('tmp1')", "import a\na.train('tmp2')", False, True),
        ("train(__file__)", "train(__file__)", False, True),
        ("import a\na.train()", "import a\nimport b\nb.distill(a)", False, False),
    ],
)
def test_renamed_script_is_judged_by_its_contents(
    project, old, new, resumes, resumes_with_flag, keeps_old_file
):
    (project / "train.py").write_text(old)
    saved = observe(project).identity()
    if not keeps_old_file:
        (project / "train.py").unlink()
    (project / "new.py").write_text(new)
    observer = observe(project, "new.py")
    assert (not observer.changes(saved)) == resumes
    assert (not observer.changes(saved, with_changes=True)) == resumes_with_flag
    assert [edit.new.text.decode() for edit in observer.edits(saved).values()] == [new] * (old != new)


def test_only_files_that_the_saved_script_did_not_name_are_new_inputs(project: Path) -> None:
    old = f"load('{project}/out.json')"
    (project / "train.py").write_text(old)
    saved = observe(project).identity()
    (project / "new.py").write_text(f"{old}; load('{project}/run.yaml', '{project}/.', '{project}/absent')")
    assert newly_named_files(saved, f"{project}/new.py") == [f"{project}/run.yaml"]


def test_renamed_script_hides_no_other_change(project: Path) -> None:
    saved = observe(project).identity()
    (project / "train.py").rename(project / "new.py")
    (project / "layers.py").write_text("edited")
    assert changes(observe(project, "new.py"), saved) == [f"{project}/layers.py has changed"]


def test_each_change_is_named(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved = observe(project).identity()
    assert changes(observe(project, "other.py"), saved) == ["the script was train.py and is other.py"]
    saved = dataclasses.replace(saved, python="x86_64 CPython 3.9.1", devices="64 ranks per node")
    monkeypatch.setenv("WORLD_SIZE", "4")
    monkeypatch.setitem(sys.modules, "some_library", module(__version__="2.0"))
    (project / "run.yaml").write_text("edited")
    (project / "layers.py").unlink()
    found = observe(project, arguments=("--lr", "0.2", *ARGUMENTS[2:])).changes(saved)
    expected = [
        "the world size was 2 and is 4",
        "the job had 64 ranks per node",
        "Python was x86_64 CPython 3.9.1",
        f"{project}/layers.py is missing",
        "the arguments had `--lr 0.1` and have `--lr 0.2`",
        "the file run.yaml has changed",
        "some_library was 1.0 and is 2.0",
    ]
    assert [change.text[: len(text)] for change, text in zip(found, expected, strict=True)] == expected
    assert DESPITE_VARIABLE not in explain(found) and f"{DESPITE_VARIABLE}=arguments,versions" in explain(
        found[4:]
    )
    monkeypatch.setenv(DESPITE_VARIABLE, "arguments, versions,")
    assert observe(project, arguments=()).changes(saved) == found[:4]


def test_pauses_are_the_times_since_the_save_at_which_no_job_ran(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pauses_s() -> list[tuple[int, int]]:
        return [(first // 10**9, last // 10**9) for first, last in start._pauses(tmp_path, 200 * 10**9)]

    monkeypatch.setattr(start, "agent_start_ns", lambda: 1000 * 10**9)
    (tmp_path / "progress.json").write_text("[")
    assert pauses_s() == [(215, 1000)]
    runs = {"old": [0, 50], "saved": [100, 300], "saved nothing": [500, 600], "this": [990, 1001]}
    (tmp_path / "progress.json").write_text(json.dumps({"runs": runs}))
    assert pauses_s() == [(315, 500), (615, 990)]


def test_header_needs_the_key_of_its_directory(project: Path, tmp_path: Path) -> None:
    key = created_key(project)
    assert key == created_key(project) != created_key(tmp_path)
    header = headers.CheckpointHeader(
        rank=0,
        step=5,
        lineage="",
        saved_ns=0,
        identity=observe(project).identity(),
        history="",
        doubts=[],
        contents={},
        digests={headers.RECORD: headers.digest_of(b"code")},
    )
    signed = headers.sign(header, key)
    assert headers.authenticate(signed, key) == header and header.verify(headers.RECORD, b"code") == b"code"
    for data, other in (
        (signed, signing_key(tmp_path)),
        (signed.replace(b'"step": 5', b'"step": 6'), key),
        (b"", key),
    ):
        with pytest.raises(UntrustedError, match="another key"):
            headers.authenticate(data, other)
    with pytest.raises(UntrustedError, match="does not match its signature"):
        header.verify(headers.RECORD, b"other code")


def test_key_that_others_can_access_is_rejected(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UntrustedError, match="is missing"):
        signing_key(project)
    key = created_key(project)
    (project / KEY_FILE).chmod(0o640)
    with pytest.raises(UntrustedError, match="chmod 600"):
        signing_key(project)
    monkeypatch.setenv(SECRET_VARIABLE, "a secret that is long enough")
    assert signing_key(project) == signing_key(project / "elsewhere") != key
    monkeypatch.setenv(SECRET_VARIABLE, "short")
    with pytest.raises(UntrustedError, match="at least 16"):
        signing_key(project)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_key_of_another_user_is_rejected(project: Path) -> None:
    created_key(project)
    os.chown(project / KEY_FILE, 12345, 12345)
    with pytest.raises(UntrustedError, match="belongs to user 12345"):
        signing_key(project)
