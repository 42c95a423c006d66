"""Record a release for the compatibility tests: `make record-release COMMIT=... VERSION=...`.

Checkpoints are signed, so paths cannot be removed from them afterwards. The release therefore runs in namespaces
of its own, in which the host name and all paths are neutral, and the only network is loopback.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import socket
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tests.compat.checkpoints import JOBS
from tests.compat.command_lines import OUTCOMES_FILE, TEMPLATES_FILE
from tests.support.waiting import wait_until

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TIMEOUT_S = 1800
COMMIT_FILE = "commit.txt"
INTERFACE_FILE = "interface.txt"
NETWORKS_FILE = "networks.txt"
RECORDS = (
    *("*.tar.?z", "resumed-*.json", COMMIT_FILE, NETWORKS_FILE, TEMPLATES_FILE),
    *(INTERFACE_FILE, OUTCOMES_FILE),  # only releases up to 0.6.0 have these
)
PRIVATE_FILES = ("token*", "controller.json", "dashboard.port", "kernel.txt", "stacks.txt")
# Arguments: the scratch directory, Python's prefix, its site-packages, its name, and then the command.
_ENTER = """
mount --bind "$2" "$1/python"
mount --bind "$3" "$1/packages"
mount --rbind "$1" /srv
test -d /srv/venv || "/srv/python/bin/$4" -m venv --without-pip /srv/venv
mount --bind /srv/packages "/srv/venv/lib/$4/site-packages"
hostname example
ip link set lo up
cd /srv/example
shift 4
exec env -i PATH=/srv/venv/bin:/usr/bin:/bin PYTHONPATH=/srv/keepstep HOME=/srv LANG=C.UTF-8 python "$@"
"""
# This depends on Keepstep's internals, so it uses the release's own test code.
_RUN_THROUGH_KILLS = f"""
from pathlib import Path
from tests.compat import interface
interface.TIMEOUT_S = {TIMEOUT_S}
list(interface.live("example"))
Path("{NETWORKS_FILE}").write_text("".join(line + "\\n" for line in sorted(interface.topologies())))
"""
_WRITE_EXCLUSIONS = """
from dataclasses import replace
from pathlib import Path
from keepstep.ledger.exclusions import ExclusionRecord, new_exclusion
record = ExclusionRecord(Path("excluded-nodes"))
record.write(replace(new_exclusion("faulty", "Xid 79", "example", manual=False), seen_down=True))
record.write(new_exclusion("drained", "maintenance", "example", manual=True))
"""
_WRITE_LEDGER_TAIL = """
import os
from pathlib import Path
from keepstep.ledger import store
store.MERGE_INTERVAL_S = 3600  # the writer ends before its first merge
path = Path("unmerged/ledger.sqlite")
path.parent.mkdir()
with store.Ledger(path) as ledger:
    ledger.append("note", {"text": "in the database"})
ledger = store.Ledger(path)
ledger.append("note", {"text": "in the tail"})
ledger.append_all([("note", {"text": "with another"}), ("note", {"text": "in one transaction"})])
os._exit(0)
"""
_WRITE_LEDGERS = "import runpy; runpy.run_path('/srv/ledgers.py', run_name='__main__')"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredSample:
    """Files that no recorded job leaves, and the program with which a release writes them into `folder`."""

    archive: str
    since: list[int]
    program: str
    folder: str


SAMPLES = (
    StoredSample(
        archive="exclusions.tar.gz", since=[0, 5, 0], program=_WRITE_EXCLUSIONS, folder="excluded-nodes"
    ),
    StoredSample(
        archive="ledger-tail.tar.gz", since=[0, 6, 0], program=_WRITE_LEDGER_TAIL, folder="unmerged"
    ),
    StoredSample(archive="ledgers.tar.xz", since=[0, 7, 0], program=_WRITE_LEDGERS, folder="ledgers"),
)


def version_of(release: Path) -> list[int]:
    return [int(number) for number in release.name.removeprefix("v").split("_")]


def releases() -> list[Path]:
    """Return the folders of the recorded releases, oldest first."""
    return sorted((path.parent for path in HERE.glob(f"v*/{COMMIT_FILE}")), key=version_of)


def releases_since(name: str) -> list[Path]:
    """Return the folder of a release, such as `v0_7_0`, and those of the later ones."""
    return [folder for folder in releases() if version_of(folder) >= version_of(Path(name))]


def record(commit: str, release: Path, scratch: Path) -> None:
    """Run the code of `commit`, and add the records that the folder `release` lacks."""
    scratch.chmod(0o755)  # the release's job tests run as an ordinary user
    work = scratch / "example"
    for name in ("keepstep", "python", "packages", "example"):
        (scratch / name).mkdir()
    source = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=source, cwd=scratch / "keepstep", check=True)
    if (scratch / "keepstep/keepstep/native").exists():  # releases before 0.7.0 need no build
        build = [sys.executable, "-m", "keepstep.native.build"]
        subprocess.run(build, cwd=scratch / "keepstep", check=True, timeout=TIMEOUT_S)
    for name in ("checkpoints.py", "command_lines.py", "ledgers.py"):
        shutil.copy(HERE / name, scratch)
    is_new = release not in releases()
    if is_new:
        ignored = shutil.ignore_patterns(*RECORDS, "__pycache__")
        shutil.copytree(releases()[-1], work, ignore=ignored, dirs_exist_ok=True)
    if release.exists():
        shutil.copytree(release, work, dirs_exist_ok=True)
    inputs = list(work.iterdir())
    if is_new:
        _record_jobs(scratch, work)
    for sample in SAMPLES:
        if version_of(release) >= sample.since and not (work / sample.archive).exists():
            subprocess.run(_python(scratch, "-c", sample.program), check=True, timeout=TIMEOUT_S)
            pack(work / sample.archive, [sample.folder], _machine_details(scratch))
    _run(scratch, "/srv/command_lines.py")
    (work / COMMIT_FILE).write_text(f"{commit}\n")
    release.mkdir(exist_ok=True)
    for path in {*inputs, *(path for pattern in RECORDS for path in work.glob(pattern))}:
        if path.is_dir():
            shutil.copytree(path, release / path.name, dirs_exist_ok=True)
        else:
            shutil.copy(path, release)


def _record_jobs(scratch: Path, work: Path) -> None:
    policy = subprocess.check_output(_python(scratch, "-m", "keepstep", "policy", "show"), timeout=TIMEOUT_S)
    (work / "policy.toml").write_bytes(policy)
    _run(scratch, "/srv/checkpoints.py")
    subprocess.run(_python(scratch, "-c", _RUN_THROUGH_KILLS), check=True, timeout=TIMEOUT_S)
    line = "-m keepstep controller --bind 127.0.0.1:0 --run interrupted --job example train.py"
    with subprocess.Popen(_python(scratch, *line.split())) as controller:
        try:
            address = work / "interrupted/controller.json"
            wait_until(address.exists, TIMEOUT_S, ended=lambda: controller.poll() is not None)
            wait_until((work / "interrupted/job.json").exists, TIMEOUT_S)
        finally:
            controller.kill()
    tokens = [path.read_text().strip() for path in work.rglob("token*")]
    private = [*tokens, *_machine_details(scratch)]
    pack(work / "runs.tar.gz", ["run", "interrupted", "transparent-*/run"], private)
    saved = defaultdict(list)
    for name, job in JOBS.items():
        saved[job.archive] += [f"{name}/{files}" for files in ("checkpoints", "baseline?.txt", *job.outputs)]
    for archive, patterns in saved.items():
        pack(work / archive, patterns, private)


def _machine_details(scratch: Path) -> list[str]:
    details = [str(ROOT), str(scratch), sys.prefix]
    # A shorter name occurs in binary data by chance.
    if len(socket.gethostname()) > len("localhost"):
        details.append(socket.gethostname())
    return details


def pack(target: Path, patterns: Iterable[str], private: list[str]) -> None:
    """Archive files beside `target`, without secrets and host details. Exit if one has a `private` text."""

    def checked(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        path = target.parent / member.name
        if any(path.match(pattern) for pattern in PRIVATE_FILES):
            return None
        if member.isfile() and any(text.encode() in path.read_bytes() for text in private):
            sys.exit(f"{member.name} has a token, or this machine's name or paths: nothing was recorded")
        return member

    with tarfile.open(target, "w:xz" if target.suffix == ".xz" else "w:gz") as archive:
        for pattern in patterns:
            for path in sorted(target.parent.glob(pattern)):
                archive.add(path, path.relative_to(target.parent), filter=checked)


def _python(scratch: Path, *arguments: str) -> list[str]:
    """Return a command that runs Python with the release in new namespaces."""
    places = [str(scratch), sys.base_prefix, sysconfig.get_path("purelib")]
    name = f"python{sysconfig.get_python_version()}"
    return ["unshare", "--mount", "--uts", "--net", "sh", "-ec", _ENTER, "sh", *places, name, *arguments]


def _run(scratch: Path, script: str) -> None:
    if subprocess.run(_python(scratch, script), timeout=TIMEOUT_S).returncode:
        sys.exit(f"{Path(script).name} failed: nothing was recorded")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("version")
    given = parser.parse_args()
    if not re.fullmatch(r"\d+\.\d+\.\d+", given.version):
        sys.exit(f"VERSION must be three numbers, such as 0.3.0, not {given.version!r}")
    lookup = ["git", "rev-parse", "--verify", "--quiet", f"{given.commit}^{{commit}}"]
    commit = subprocess.run(lookup, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    if not commit:
        sys.exit(f"COMMIT must be a commit of this repository, not {given.commit!r}")
    release = HERE / f"v{given.version.replace('.', '_')}"
    recorded = release / COMMIT_FILE
    if recorded.exists() and recorded.read_text().strip() != commit:
        sys.exit(f"release {given.version} is commit {recorded.read_text().strip()}, not {given.commit}")
    if os.geteuid():
        sys.exit("recording a release needs root, for its namespaces")
    with tempfile.TemporaryDirectory() as scratch:
        record(commit, release, Path(scratch))
    print(f"recorded {release.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
