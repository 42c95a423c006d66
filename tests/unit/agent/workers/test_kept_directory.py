"""Directories that are restored after a cleanup."""

import shutil

import pytest

from keepstep.agent.workers.kept_directory import KeptDirectory
from keepstep.launcher.wrapping.command import run_wrapped


@pytest.fixture
def linked():
    return ["live"]


@pytest.fixture
def kept(tmp_path, linked):
    root = tmp_path / "kept"
    directory = KeptDirectory(
        root, folders=[root], copied=["state*"], transient=["note*"], linked=lambda: linked
    )
    directory.restore()
    yield directory
    directory.close()


def test_newest_version_is_restored_after_each_cleanup(kept):
    for text in ("old", "new"):
        (kept.root / "draft").write_text(text)
        (kept.root / "draft").rename(kept.root / "state")
        assert not kept.restore()
    for _ in range(2):
        shutil.rmtree(kept.root)
        assert kept.restore()
        assert {path.name: path.read_text() for path in kept.root.iterdir()} == {"state": "new"}


def test_transient_file_comes_back_only_after_a_cleanup(kept):
    for name in ("note-held", "note-released"):
        (kept.root / name).touch()
    kept.restore()
    (kept.root / "note-released").unlink()
    kept.restore()
    shutil.rmtree(kept.root)
    kept.restore()
    assert [path.name for path in kept.root.iterdir()] == ["note-held"]


def test_link_shows_later_writes_until_it_is_given_up(kept, linked):
    path = kept.root / "live"
    with path.open("w") as file:
        kept.restore()
        path.unlink()
        kept.restore()
        file.write("later")
    assert path.read_text() == "later"
    linked.clear()
    path.unlink()
    assert not kept.restore()


def test_link_in_place_of_the_directory_is_rejected(kept, tmp_path):
    kept.root.rmdir()
    kept.root.symlink_to(tmp_path)
    with pytest.raises(PermissionError, match="kept"):
        kept.restore()


@pytest.mark.slow
def test_wrapped_command_gets_its_directory_back():
    script = """
        bin=${PATH%%:*}
        case $bin in */keepstep-command-*/bin) rm -r "$bin";; *) exit 2;; esac
        for _ in $(seq 300); do test -d "$bin" && exit 0; sleep 0.1; done
        exit 1
    """
    assert run_wrapped("run", {}, ["sh", "-c", script], lambda text: None) == 0
