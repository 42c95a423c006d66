"""Which held files a rank has its agent keep, and what a warm-up then gets."""

import ast
import os

import pytest

from keepstep.agent.workers.kept_inputs import KeptInputs
from tests.unit.transparent.sandbox.test_inputs import LARGE, RANK, WARM_UP, any_site, change, run

__all__ = ["any_site"]
pytestmark = pytest.mark.slow

SETUP = """
    import mmap
    from keepstep.transparent.sandbox.inputs.service import process_inputs
    with open("tokens.bin", "rb") as file:
        tokens = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    result = [tokens[:8], os.path.getsize("tokens.bin"), os.path.islink("tokens.bin")]
"""
ASK = """
held = process_inputs().reads.held
held.scan(with_children=True)
held.page()
wanted = held.to_keep(rank._held_in_setup)
(BASE / "wanted").write_text(repr({(f.size_bytes, f.modified_ns, f.inode): f.location for f in wanted}))
"""
FORK = """
ready, done = os.pipe(), os.pipe()
if not os.fork():
    os.close(done[1])
    {child}
    os.write(ready[1], b"1")
    os.read(done[0], 1)
    os._exit(0)
os.read(ready[0], 1)
"""


@pytest.fixture
def train(any_site):
    """Run a rank, and return its result and the names of the files that its agent then keeps."""
    (any_site.cwd / "tokens.bin").write_bytes(LARGE)
    agent = KeptInputs(lambda: any_site.base / "segments", lambda _: True)

    def train(training="", setup=SETUP):
        result = run(any_site, RANK, setup, training + ASK)
        wanted = ast.literal_eval((any_site.base / "wanted").read_text())
        agent.keep_only(wanted)
        return result, sorted(map(os.path.basename, wanted.values()))

    yield train
    agent.keep_only({})


@pytest.mark.parametrize(
    "command",
    ["echo new >new; mv new tokens.bin", "rm tokens.bin", "mv tokens.bin old; echo new >tokens.bin"],
)
def test_warm_up_gets_the_version_that_the_rank_holds(any_site, train, command):
    result, _ = train()
    change(any_site, command)
    assert run(any_site, WARM_UP, SETUP) == (result, [])


def test_node_without_the_old_version_reports_the_change(any_site, train):
    train()
    change(any_site, "echo new >new; mv new tokens.bin; rm ../segments/input-*")
    assert run(any_site, WARM_UP, SETUP)[1] == ["the file tokens.bin has changed"]


def test_new_version_that_a_replacement_opens_by_its_path_is_named(any_site, train):
    train()
    change(any_site, "echo new >new; mv new tokens.bin")
    ask = "result = process_inputs().why_new_version_is_read()"
    assert run(any_site, WARM_UP, SETUP, ask)[0] is None
    assert "tokens.bin" in run(any_site, WARM_UP, SETUP, f"file = open('tokens.bin'); {ask}")[0]


def test_setup_gets_no_old_version_if_the_rank_has_opened_the_new_one(any_site, train):
    reopen = """
job("echo new >new; mv new tokens.bin")
file = open("tokens.bin", "rb")
process_inputs().reads.note_held(file, "tokens.bin", "tokens.bin")
"""
    train(reopen)
    assert run(any_site, WARM_UP, SETUP)[1] == ["the file tokens.bin has changed"]


@pytest.mark.parametrize(
    ("training", "kept"),
    [
        ("", ["tokens.bin"]),
        ("tokens.close()", []),
        (FORK.format(child="pass"), ["tokens.bin"]),
        (FORK.format(child="file = open('tokens.bin')"), []),
        ("process_inputs().reads.note_held(tokens, 'tokens.bin', 'tokens.bin', writes=True)", []),
    ],
    ids=["held", "closed", "inherited", "opened by a worker", "written"],
)
def test_only_a_file_that_a_replacement_can_be_given_is_kept(train, training, kept):
    assert train(training)[1] == kept


@pytest.mark.parametrize(("training", "count"), [("", 0), ("job('rm tokens.bin')", 1)])
def test_file_on_nfs_is_kept_only_once_it_is_removed(train, training, count):
    on_nfs = """
from keepstep.transparent.sandbox.inputs import held_files
held_files._mount_types = lambda: {"/": "nfs4"}
"""
    wanted = on_nfs + training + ASK + "result = len(wanted)\n"
    assert train(wanted)[0] == count
