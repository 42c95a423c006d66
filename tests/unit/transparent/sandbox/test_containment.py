"""Code in the sandbox sees its own changes, and the job's files stay as they are."""

import os

import pytest

pytestmark = pytest.mark.slow

FILES = {
    "log.txt": "old\n",
    "out/checkpoint-1/model": "1",
    "out/checkpoint-2/model": "2",
    "../home/settings": "home",
    "../tmp/shared": "tmp",
    "../other/data/a": "a",
}

OPERATIONS = """
with open("log.txt", "a") as file:
    file.write("new\\n")
    assert file.name == "log.txt"
assert Path("log.txt").read_text() == "old\\nnew\\n"
assert fails(FileExistsError, open, "log.txt", "x")
assert fails(FileNotFoundError, open, "absent/file", "w")
assert fails(OSError, os.rmdir, "out") and fails(FileExistsError, os.mkdir, "out")
try:
    os.stat("absent")
except FileNotFoundError as error:
    assert error.filename == "absent"

os.rename("out/checkpoint-2", "out/checkpoint-3")
shutil.rmtree("out/checkpoint-1")
assert os.listdir("out") == ["checkpoint-3"] and Path("out/checkpoint-3/model").read_text() == "2"
with open("out/checkpoint-3/model", "r+") as file:
    file.write("3")
assert not os.path.islink("out/checkpoint-3/model")
shutil.copytree("out", "copy")
shutil.rmtree("out")
os.makedirs("out/deep/er")
assert [folder for folder, _, _ in os.walk("out")] == ["out", "out/deep", "out/deep/er"]
assert glob.glob("copy/*/*") == ["copy/checkpoint-3/model"] and os.listdir(b"copy") == [b"checkpoint-3"]

os.symlink(BASE / "other/data", "link")
Path("link/a").write_text("through a link")
assert (BASE / "other/data/a").read_text() == "through a link"
os.link(BASE / "tmp/shared", "hard")
Path("hard").write_text("through a hard link")
os.chmod(BASE / "tmp/shared", 0o600)
os.truncate(BASE / "tmp/shared", 1)
with tempfile.NamedTemporaryFile("w", delete=False) as file:
    file.write("replaced")
shutil.move(file.name, Path.home() / "settings")
assert (Path.home() / "settings").read_text() == "replaced"

sys.modules["posix"].remove(BASE / "tmp/shared")

os.chdir("out/deep")
Path("../relative").touch()
assert os.getcwd() == f"{BASE}/cwd/out/deep" and os.path.exists(BASE / "cwd/out/relative")
os.chdir(BASE / "cwd")
if os.fork() == 0:
    os.remove("log.txt")
    os._exit(0)
os.wait()
assert not os.path.exists("log.txt")
"""

PROGRAMS = """
subprocess.run("echo new >> log.txt && mkdir -p a/b && mv out/checkpoint-1 a/b && cp log.txt a/copy", shell=True, check=True)
assert subprocess.check_output(["cat", "a/copy", "a/b/checkpoint-1/model"]) == b"old\\nnew\\n1"
assert os.system("rm -r out ~/settings && touch $BASE/other/new && chmod 600 $TMPDIR/shared") == 0
assert not os.path.exists("out") and os.path.exists(BASE / "other/new")
subprocess.run([sys.executable, "-c", "import os; os.remove('../other/data/a'); open('made', 'w').write('x')"], check=True)
assert Path("made").read_text() == "x" and os.listdir("../other/data") == []
assert os.waitpid(os.posix_spawnp("ln", ["ln", "-s", "made", "link"], os.environ), 0)[1] == 0
assert Path("link").read_text() == "x"
"""

LIBRARIES = """
import sqlite3, numpy, pyarrow, pyarrow.parquet, safetensors.torch, tokenizers, torch
os.mkdir("new")
for folder in ("out", "new"):
    torch.save(torch.ones(2), f"{folder}/model.pt")
    assert torch.load(f"{folder}/model.pt", mmap=True).sum() == 2
    safetensors.torch.save_file({"a": torch.ones(3)}, f"{folder}/model.safetensors")
    assert safetensors.torch.load_file(f"{folder}/model.safetensors")["a"].sum() == 3
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    tokenizer.save(f"{folder}/tokenizer.json")
    tokenizer.model.save(folder)
    tokenizers.Tokenizer.from_file(f"{folder}/tokenizer.json")
    assert os.path.exists(f"{folder}/merges.txt")
    table = pyarrow.table({"a": [1]})
    pyarrow.parquet.write_table(table, f"{folder}/table.parquet")
    assert pyarrow.parquet.read_table(f"{folder}/table.parquet") == table
    with pyarrow.OSFile(f"{folder}/table.arrow", "wb") as sink, pyarrow.ipc.new_file(sink, table.schema) as writer:
        assert isinstance(sink, pyarrow.OSFile)
        writer.write_table(table)
    assert pyarrow.ipc.open_file(pyarrow.memory_map(f"{folder}/table.arrow")).read_all() == table
    numpy.ones(4).tofile(f"{folder}/raw")
    assert numpy.fromfile(f"{folder}/raw").sum() == 4
    sqlite3.connect(f"{folder}/base.db").execute("create table t (a)")
    sqlite3.connect(f"file:{folder}/by%20uri.db?cache=private", uri=True).execute("create table t (a)")
    assert os.path.exists(f"{folder}/by uri.db")
sandbox.leave()
torch.save(torch.ones(2), "after.pt")
os.remove("after.pt")
assert isinstance(pyarrow.OSFile, type) and "from_file" not in vars(torch.UntypedStorage)
"""


@pytest.mark.parametrize("code", [OPERATIONS, PROGRAMS], ids=["python", "programs"])
def test_changes_are_seen_and_dropped(site, code):
    site.write(FILES)
    before = site.files()
    output = site.run(
        f"sandbox.enter()\n{code}\nassert sandbox.leave() == []\nassert os.path.exists('out/checkpoint-2')"
    )
    assert site.files() == before
    assert ("also in the C library" in output) == (site.mechanism == "auto")
    assert os.listdir(site.base / "sockets") == ["tmp"]


@pytest.mark.extended
@pytest.mark.parametrize("site", ["auto-user", "redirect-user"], indirect=True)
def test_native_writers_are_contained(site):
    site.write(FILES | {"out/model.pt": "old"})
    before = site.files()
    site.run(
        f"from keepstep.transparent.integrations import catalog\ncatalog.declare()\nsandbox.enter()\n{LIBRARIES}"
    )
    assert site.files() == before


@pytest.mark.parametrize("site", ["auto", "auto-user"], indirect=True)
def test_unknown_native_code_is_contained_on_other_mounts(site):
    if os.geteuid() != 0:
        pytest.skip("needs root")
    site.write(FILES)
    (site.cwd / "mounted").mkdir()
    before, user, site.user = site.files(), site.user, False
    site.run(f"""
        from keepstep.transparent.sandbox import kernel
        from tests.support.users import as_user, give_to_user
        kernel.call("unshare", 0x20000)  # CLONE_NEWNS
        kernel.call("mount", "none", "/", None, 0x44000, None)  # all private
        kernel.call("mount", "tmpfs", "mounted", "tmpfs", 0, None)
        Path("mounted/file").write_text("old")
        give_to_user(BASE)
        spare = [sys.executable, "-c", '''if True:
            import ctypes, os, shutil
            from keepstep.transparent import sandbox
            sandbox.enter()
            assert os.path.isdir("/usr") and os.path.isdir("out")
            assert ctypes.CDLL(None).unlink(b"mounted/file") == 0
            assert ctypes.CDLL(None).unlink(b"out/checkpoint-1/model") == 0
            ctypes.CDLL(None).truncate(b"log.txt", 0)
            open("log.txt", "w").write("new")
            shutil.rmtree("out")
            os.mkdir("out")
            assert os.listdir("out") == os.listdir("mounted") == []
            sandbox.leave()
        ''']
        subprocess.run(as_user(spare) if {user} else spare, check=True)
        assert Path("mounted/file").read_text() == "old"
    """)
    assert site.files() == before


@pytest.mark.parametrize("site", ["auto-user", "redirect-user"], indirect=True)
def test_directories_of_other_users_keep_their_permissions(site):
    if os.geteuid() != 0:
        pytest.skip("needs root")
    site.run("pass")
    site.write({"../other/open/file": "old", "../other/closed/file": "old"})
    (site.base / "other/open").chmod(0o777)
    (site.base / "other/open/file").chmod(0o666)
    before = site.files()
    code = """
        sandbox.enter()
        Path("../other/open/new").write_text("new")
        Path("../other/open/file").write_text("new")
        assert Path("../other/open/file").read_text() == "new"
        assert fails(PermissionError, open, "../other/closed/new", "w")
    """
    site.run(code, own=False)
    assert site.files() == before


def test_keepstep_files_devices_and_library_caches_are_shared(site):
    site.run("""
        import socket
        server = socket.socket(socket.AF_UNIX)
        server.bind(os.environ["KEEPSTEP_SOCKET"])
        server.listen()
        sandbox.enter()
        socket.socket(socket.AF_UNIX).connect(os.environ["KEEPSTEP_SOCKET"])
        for name in ("segments/chunk", "run/logs/log", "run/reports/report", "run/output"):
            (BASE / name).write_text("real")
        with open(os.devnull, "w") as nothing, open("/dev/urandom", "rb") as noise:
            nothing.write(noise.read(1).hex())
        os.environ["HF_HOME"] = str(BASE / "other/hf")
        os.makedirs(BASE / "other/hf/hub/model")
        subprocess.run(["touch", BASE / "other/hf/hub/model/weights"], check=True)
    """)
    for name in ("segments/chunk", "run/logs/log", "run/reports/report", "other/hf/hub/model/weights"):
        assert (site.base / name).exists()
    assert not (site.base / "run/output").exists()


def test_next_sandbox_removes_the_scratch_space_of_one_that_was_never_left(site):
    site.run("sandbox.enter(); Path('file').touch()")
    assert len(os.listdir(site.base / "sockets")) == 2
    site.run("sandbox.enter(); sandbox.leave()")
    assert os.listdir(site.base / "sockets") == ["tmp"]


@pytest.mark.parametrize("site", ["auto"], indirect=True)
def test_released_overlay_setting_changes_no_privileges_or_mounts(site):
    code = """
        def state():
            rights = [line for line in open("/proc/self/status") if line.startswith("Cap")]
            return rights, os.readlink("/proc/self/ns/mnt"), os.readlink("/proc/self/ns/user")
        before = state()
        sandbox.enter()
        assert state() == before
        sandbox.leave()
        assert state() == before
    """
    assert "also in the C library" in site.run(code, KEEPSTEP_SANDBOX="overlay")


@pytest.mark.parametrize("site", ["redirect-user"], indirect=True)
def test_invalid_mechanism_is_rejected(site):
    code = "from keepstep.errors import UsageError\nassert fails(UsageError, sandbox.enter) and not sandbox.active()"
    site.run(code, KEEPSTEP_SANDBOX="none")


def test_program_started_outside_enters_a_sandbox_of_its_own(site):
    site.write(FILES)
    before = site.files()
    site.run("""
        sandbox.enter()
        os.remove("log.txt")
        code = "import os; from keepstep.transparent import sandbox; sandbox.enter(); exit(os.system('rm -r log.txt out'))"
        assert sandbox.start_outside([sys.executable, "-c", code], cwd=str(BASE / "cwd")).wait() == 0
        assert os.path.exists("out")
    """)
    assert site.files() == before


@pytest.mark.parametrize("site", ["auto"], indirect=True)
def test_file_system_that_rejects_overlays_is_protected(site):
    site.write({"lower/file": "old", "log.txt": "old"})
    site.run("""
        import ctypes
        from keepstep.transparent.sandbox import kernel
        kernel.call("unshare", 0x20000)  # CLONE_NEWNS
        kernel.call("mount", "none", "/", None, 0x44000, None)  # all private
        os.mkdir("layers")
        kernel.call("mount", "tmpfs", "layers", "tmpfs", 0, None)
        for lower, name in (("lower", "first"), ("first", "second")):  # overlays stack only twice
            for folder in (name, f"layers/{name}-upper", f"layers/{name}-work"):
                os.mkdir(folder)
            options = f"lowerdir={lower},upperdir=layers/{name}-upper,workdir=layers/{name}-work"
            kernel.call("mount", "overlay", name, "overlay", 0, options)
        os.environ["KEEPSTEP_SANDBOX_DIR"] = "second/scratch"
        sandbox.enter()
        assert ctypes.CDLL(None).unlink(b"log.txt") == 0 and ctypes.CDLL(None).unlink(b"second/file") == 0
        Path("second/file").write_text("new")
        assert Path("second/file").read_text() == "new"
        sandbox.leave()
        assert Path("second/file").read_text() == Path("log.txt").read_text() == "old"
    """)


def test_early_references_and_paths_in_buffers_are_contained(site):
    site.write(FILES)
    before = site.files()
    site.run("""
        held = {"remove": os.remove, "open": open}
        buffer = bytearray if sys.version_info < (3, 12) else bytes
        sandbox.enter()
        held["remove"]("log.txt")
        held["open"]("new.txt", "w").close()
        os.remove(buffer(b"out/checkpoint-1/model"))
        os.rename(buffer(b"new.txt"), buffer(b"newer.txt"))
        assert sorted(os.listdir()) == ["newer.txt", "out"] and not os.listdir("out/checkpoint-1")
        tempfile.NamedTemporaryFile(dir=".").close()
        import sqlite3
        sqlite3.connect(b"runs.db").execute("create table runs(name)")
        sqlite3.connect("file:runs.db?mode=ro", uri=True).execute("select name from runs")
        sqlite3.connect("file:%FF.db", uri=True).execute("create table runs(name)")
        assert os.path.exists("runs.db") and os.path.exists(bytes([255]) + b".db")
    """)
    assert site.files() == before


def test_changes_through_descriptors_and_subclasses_are_contained(site):
    site.write(FILES)
    before = site.files()
    changed_ns = (site.cwd / "log.txt").stat().st_mtime_ns
    site.run("""
        import io
        sandbox.enter()
        code = "import os; fd = os.open('log.txt', 0); os.fchmod(fd, 0o600); os.chmod(fd, 0o640); os.utime(fd, (1, 1))"
        exec(code)
        subprocess.run([sys.executable, "-S", "-c", code], check=True)
        folder = os.open("out/checkpoint-1", os.O_RDONLY)
        os.rename("model", "renamed", src_dir_fd=folder, dst_dir_fd=folder)
        os.fchmod(os.open("own", os.O_CREAT, dir_fd=folder), 0o604)
        assert os.stat("own", dir_fd=folder).st_mode & 0o777 == 0o604
        assert sorted(os.listdir(folder)) == ["own", "renamed"]
        class Log(io.FileIO):
            pass
        Log("log.txt", "w").write(b"new")
        assert Path("log.txt").read_text() == "new"
    """)
    assert site.files() == before
    assert (site.cwd / "log.txt").stat().st_mtime_ns == changed_ns


@pytest.mark.parametrize(
    "write",
    ['Path("log.1").write_text("new")', 'subprocess.run("printf new >> log.1", shell=True, check=True)'],
)
def test_write_under_the_new_name_of_a_file_that_the_job_has_since_removed(site, write):
    site.write(FILES)
    site.run(f"""
        sandbox.enter()
        os.rename("log.txt", "log.1")
        job("rm log.txt")
        {write}
        assert Path("log.1").read_text() == "new"
    """)
    assert not list(site.cwd.glob("log*"))


def test_copy_of_a_database_has_its_write_ahead_log(site):
    site.run("""
        import sqlite3
        of_rank = sqlite3.connect("runs.db")
        of_rank.executescript("pragma journal_mode = wal; create table runs(name)")
        sandbox.enter()
        sandbox.reveal()
        sqlite3.connect("runs.db").executescript("insert into runs values (1)")
        assert not of_rank.execute("select * from runs").fetchall()
    """)
