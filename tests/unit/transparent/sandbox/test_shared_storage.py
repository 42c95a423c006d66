"""The sandbox on file servers, and beside those that the job does not use."""

import tempfile
from pathlib import Path

import pytest

from keepstep.system import mounts
from tests.unit.transparent.sandbox.conftest import Site

pytestmark = pytest.mark.slow


@pytest.fixture
def site():
    with tempfile.TemporaryDirectory() as base:
        yield Site(Path(base), "auto", user=False)


@pytest.mark.parametrize("variable", ["HOME", "HF_HOME", "TRITON_CACHE_DIR"])
def test_unused_mount_gets_no_request(site, file_server, variable):
    client = file_server.mount("unused", cache_s=0)
    (site.base / "home/.cache").symlink_to(client.path / "cache")
    code = """
        from keepstep.inputs import nccl
        from keepstep.transparent.sandbox import places
        nccl._GPU_DEVICES = ()
        nccl.nccl_settings()
        assert not places.is_shared_with_job(os.path.abspath("log"))
        sandbox.enter()
        Path("log").touch()
        subprocess.run(["/bin/cp", "log", "copy"], check=True)
        sandbox.wake(0)
        sandbox.leave()
    """
    site.run(code, PYTHONNOUSERSITE="1", **{variable: str(client.path / "user")})
    assert not client.requests()


@pytest.mark.parametrize(
    "use",
    [
        "sandbox.enter(); os.makedirs(folder)",
        "sandbox.enter(); ctypes.CDLL(None).mkdir(folder.encode(), 0o777)",
        "assert places.is_shared_with_job(paths.canonical(folder)); os.makedirs(folder)",
    ],
    ids=["python", "native", "rank"],
)
def test_cache_behind_a_link_on_a_file_server_is_shared_once_it_is_used(site, file_server, use):
    client = file_server.mount("home")
    (file_server.root / ".cache").symlink_to(site.base / "other")
    code = f"""
        import ctypes
        from keepstep.transparent.sandbox import paths, places
        assert not places.is_shared_with_job(os.getcwd())
        folder = os.path.expanduser("~/.cache/torch_extensions")
        {use}
    """
    site.run(code, HOME=str(client.path))
    assert (site.base / "other/torch_extensions").is_dir()


def test_warm_up_neither_changes_nor_pins_the_files_of_a_server(site, file_server):
    client = file_server.mount("node", silly_rename=True, overlays=False)
    site.cwd = client.path
    site.write({"checkpoint/weights": "old", "log": "old"})
    site.run("""
        import ctypes
        sandbox.enter()
        assert Path("checkpoint/weights").read_text() == "old"
        os.write(ctypes.CDLL(None).open(b"log", os.O_WRONLY | os.O_APPEND), b"new")
        subprocess.run(["cp", "log", "copy"], check=True)
        assert Path("copy").read_text() == "oldnew"
        job("rm -r checkpoint")
    """)
    assert {path.name: path.read_text() for path in file_server.root.iterdir()} == {"log": "old"}


def test_automounter_is_asked_only_for_what_the_job_uses(monkeypatch):
    monkeypatch.setattr(mounts, "mount_types", lambda: {"/": "ext4", "/net": "autofs"})
    touched = []

    def readlink(path):
        touched.append(path)
        raise OSError

    guard = mounts.MountGuard(readlink)
    guard.note_use("/net/data/file")
    assert guard.resolve("/net/data/cache") == "/net/data/cache"
    assert guard.resolve("/net/home/cache") is None
    assert "/net/home" not in touched
