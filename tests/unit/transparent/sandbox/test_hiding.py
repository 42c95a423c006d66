"""The warm-up sees the files as the rank saw them at its start, plus caches and prepared data."""

import pytest

pytestmark = pytest.mark.slow

RANK = """
import zipfile
def save(name):
    with zipfile.ZipFile(name + ".tmp", "w") as archive:
        archive.writestr("weights", "new")
    os.replace(name + ".tmp", name)
sandbox.record_start()
os.makedirs("out")
Path("out/config.json").write_text("{}")
Path("log.txt").write_text("start\\n")
os.makedirs("prepared")
Path("prepared/tokens.bin").write_bytes(bytes(2 << 20))
Path("ready").touch()
os.makedirs("logs/version_0")
time.sleep(0.02)  # file times are coarse
(BASE / "history").write_bytes(sandbox.record_first_commit())
os.makedirs("out/checkpoint-5")
for name in ("out/checkpoint-5/model.pt", "snapshot.pt", "resumed.pt", "logs/version_0/last.ckpt"):
    save(name)
Path("killed.pt").write_bytes(Path("snapshot.pt").read_bytes()[:50])
Path("log.txt").write_text("step 5\\n")
os.makedirs("cache")
Path("cache/late").touch()
"""
SPARE = "sandbox.enter()\nsandbox.wake({})\nsandbox.load_history((BASE / 'history').read_bytes())\n"


def run_rank(site):
    site.write({"resumed.pt": "old", "killed.pt": "old"})
    site.run(RANK)


def test_outputs_are_hidden_and_inputs_are_not(site):
    run_rank(site)
    before = site.files()
    site.run(
        SPARE.format(0)
        + """
assert not any(map(os.path.exists, ("out", "snapshot.pt", "log.txt", "killed.pt")))
assert all(map(os.path.exists, ("prepared", "prepared/tokens.bin", "ready", "resumed.pt", "cache/late")))
assert fails(FileNotFoundError, open, "killed.pt", "rb")
assert os.listdir("logs") == [] and glob.glob("*.pt") == ["resumed.pt"]
os.makedirs("out")
assert os.listdir("out") == [] and fails(FileExistsError, os.mkdir, "out")
os.mkdir("out/tmp")
Path("out/tmp/model.pt").touch()
os.rename("out/tmp", "out/checkpoint-5")
assert os.path.getsize("out/checkpoint-5/model.pt") == 0
open("out/config.json", "x").close()
open("log.txt", "a").close()
assert Path("log.txt").read_text() == ""
shutil.rmtree("logs")
assert not os.path.lexists("logs")
sandbox.reveal()
assert os.path.exists("snapshot.pt")
"""
    )
    site.run(
        SPARE.format(1)
        + """
assert os.path.isdir("out") and os.listdir("out") == [] and os.listdir("prepared") == ["tokens.bin"]
assert Path("snapshot.pt").read_bytes().startswith(b"PK")  # needed, since the script did not ask
"""
    )
    assert site.files() == before


def test_checkpoint_stays_readable_while_the_job_overwrites_it(site):
    run_rank(site)
    site.run("""
        import zipfile
        sandbox.enter()
        assert not os.path.exists("snapshot.pt") and os.path.exists("resumed.pt")
        job("printf PK > resumed.pt")
        assert zipfile.ZipFile("resumed.pt").read("weights") == b"new"
    """)


def test_waking_shows_what_changed_while_the_spare_was_idle(site):
    site.write({"replaced": "old", "removed": "old"})
    site.run("""
        sandbox.enter()
        assert subprocess.run(["cat", "replaced", "removed", "added"], capture_output=True).stdout == b"oldold"
        job("echo new > added; echo new > tmp; mv tmp replaced; rm removed")
        sandbox.wake(1)
        assert Path("added").read_text() == Path("replaced").read_text() == "new\\n"
        assert not os.path.exists("removed")
    """)


def test_files_that_were_staged_for_a_resumed_job_are_not_hidden(site):
    run_rank(site)
    site.run("""
        time.sleep(0.02)  # file times are coarse
        ended_ns = time.time_ns()
        time.sleep(0.02)
        job("mkdir data && touch data/shard-0")
        time.sleep(0.02)
        history = sandbox.resumed_history((BASE / "history").read_bytes(), [(ended_ns, time.time_ns())])
        time.sleep(0.02)
        job("touch -d 2001-01-01 copied.txt && touch written-by-the-resumed-job")
        sandbox.enter()
        sandbox.load_history(history)
        sandbox.wake(0)
        assert os.listdir("data") == ["shard-0"] and os.path.exists("copied.txt")
        assert not any(map(os.path.exists, ("out", "snapshot.pt", "written-by-the-resumed-job")))
    """)


LOOKING_RANK = """
sandbox.record_start()
for name in ("latest.pt", "model_cache/latest.pt", "runs/latest/state.pt", "from-rank-0.json", "own.pt"):
    assert fails(FileNotFoundError, open, name, "rb")
for number in range(300):
    assert not os.path.exists(f"epochs/{number}.pt")
assert os.path.exists("old/" + "z" * 20)
job("echo 1 > from-rank-0.json")
assert Path("from-rank-0.json").read_text()
Path("own.pt").write_text("initial")
assert os.path.exists("own.pt")
time.sleep(0.02)  # file times are coarse
(BASE / "history").write_bytes(sandbox.record_first_commit())
job("mkdir -p model_cache runs/5 epochs; ln -s 5 runs/latest")
for name in ("latest.pt", "model_cache/latest.pt", "runs/5/state.pt", "epochs/299.pt", "own.pt", "unasked.pt"):
    Path(name).write_text("trained")
job("echo 2 > new; mv new from-rank-0.json; echo 2 > new; mv new old/" + "z" * 20)
"""


def test_warm_up_finds_only_what_the_first_start_found(site):
    site.write({f"old/{name}": "" for name in (*map(str, range(2500)), "z" * 20)})
    site.run(LOOKING_RANK)
    site.run(
        SPARE.format(1)
        + """
for name in ("latest.pt", "model_cache/latest.pt", "runs/latest/state.pt", "epochs/299.pt", "own.pt"):
    assert fails(FileNotFoundError, open, name, "rb") and not os.path.exists(name), name
    assert fails(FileNotFoundError, os.open, os.path.abspath(name), os.O_RDONLY), name
assert os.path.exists("from-rank-0.json") and os.path.exists("old/" + "z" * 20)
Path("own.pt").write_text("initial")
assert Path("own.pt").read_text() == "initial"
assert ".pt" not in sandbox.why_no_step()
assert Path("unasked.pt").read_text() == "trained"
assert f"because it read {os.getcwd()}/unasked.pt" in sandbox.why_no_step()
sandbox.reveal()
assert Path("latest.pt").read_text() == "trained"
"""
    )


def test_later_segment_is_repeated_although_the_job_has_rotated_its_files(site):
    run_rank(site)
    before = site.files()
    site.run(
        SPARE.format(0)
        + """
began_ns = time.time_ns()
sandbox.reveal()
assert Path("log.txt").read_text() and sandbox.read_after_change(began_ns) is None
os.remove("step-1.pt")
shutil.rmtree("out/checkpoint-1")
assert fails(FileNotFoundError, os.remove, "step-1.pt") and fails(FileNotFoundError, os.remove, "stop")
os.mkdir("out/checkpoint-5")
Path("out/staged/shard-1").write_text("new")
os.rename("out/staged", "out/checkpoint-5")
assert os.listdir("out/checkpoint-5") == ["shard-1"]
time.sleep(0.02)  # file times are coarse
job("touch resumed.pt")
sandbox.reveal()
Path("resumed.pt").read_bytes()
assert sandbox.read_after_change(began_ns) == os.path.abspath("resumed.pt")
"""
    )
    assert site.files() == before


CREATING_SETUP = """
assert not os.path.exists("store")
os.makedirs("store/default")
os.makedirs("unchecked", exist_ok=True)
for header in map(Path, ("store/default/header", "unchecked/header")):
    assert not header.exists(), header
    header.write_text("1")
assert os.listdir("store/default") == ["header"] and os.listdir("store") == ["default"]
Path("store/default/second").touch()
os.mkdir("store/other")
os.makedirs("data", exist_ok=True)
os.makedirs("data/shards", exist_ok=True)
"""


def test_directory_that_the_warm_up_has_created_is_empty(site):
    site.run(
        "sandbox.record_start()"
        + CREATING_SETUP
        + """
job("touch store/other/from-rank-1")
assert os.path.exists("store/other/from-rank-1") and not os.path.exists("data/done")
Path("data/shards/0").write_bytes(bytes(2 << 20))
Path("data/done").touch()
time.sleep(0.02)  # file times are coarse
(BASE / "history").write_bytes(sandbox.record_first_commit())
"""
    )
    still_visible = "assert os.path.exists('store/other/from-rank-1') and os.path.exists('data/done')"
    # A change of owner would make the files look changed since the first commit point.
    site.run(SPARE.format(0) + CREATING_SETUP + still_visible, own=False)
    site.run(
        SPARE.format(1) + "os.makedirs('unchecked', exist_ok=True); os.stat('unchecked/header')", own=False
    )


def test_any_rank_misses_a_directory_that_it_has_missed_and_then_created(site):
    setup = """
assert not os.path.isdir("out")
while not os.path.isdir("awaited"):
    assert not sandbox.active()
    job("mkdir out awaited")  # rank 0 is faster
for name in ("out", "awaited"):
    os.makedirs(name, exist_ok=True)
assert os.path.isdir("out")
time.sleep(0.02)  # file times are coarse
"""
    site.run(f"sandbox.record_start(){setup}(BASE / 'history').write_bytes(sandbox.record_first_commit())")
    site.run(SPARE.format(1) + setup)
