"""Authentication with the real commands: bad credentials get a one-line error, and jobs run over TLS."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from keepstep.wire.transport.tls import TlsFiles
from tests.integration.jobs import DDP, HOT, reference
from tests.integration.nodes import assert_matches_baseline, cluster, permit
from tests.support.certificates import Authority
from tests.support.cluster import Cluster

FAKE = Path(__file__).parents[1] / "fake_worker.py"
ARGUMENTS = (*DDP, *HOT, "--step-s", "0.02")

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "own")


@pytest.fixture(scope="module")
def controller(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yield a TLS controller that is waiting for its nodes."""
    folder = tmp_path_factory.mktemp("waiting")
    environment = authority.issue("controller", ["127.0.0.1"]).environment()
    with Cluster(folder, [str(FAKE), "--steps", "1"], environment=environment) as found:
        yield found


def agent(folder: Path, url: str, token_file: Path, tls: TlsFiles | None) -> tuple[int, str]:
    """Run an agent that will be rejected, and return its exit code and error line."""
    files = () if tls is None else ("--tls-cert", tls.cert, "--tls-key", tls.key, "--tls-ca", tls.ca)
    done = subprocess.run(
        [
            *(sys.executable, "-m", "keepstep", "agent", "--join", url, "--node", "rejected"),
            *("--join-timeout", "3", "--token-file", str(token_file), *files),
        ],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=60,
    )
    all_lines = (done.stdout + done.stderr).splitlines()
    lines = [
        line for line in all_lines if "waiting for the controller" not in line and "joins job" not in line
    ]
    assert len(lines) == 1 and "Traceback" not in lines[0], done
    return done.returncode, lines[0]


def test_bad_credentials_get_a_one_line_error(
    controller: Cluster, authority: Authority, tmp_path: Path
) -> None:
    foreign = Authority(tmp_path / "foreign", "somebody else")
    good, token, url = authority.issue("agent"), controller.token_file, controller.url
    assert url.startswith("https://127.0.0.1:")
    wrong = tmp_path / "wrong"
    wrong.touch(mode=0o600)
    wrong.write_text("not-the-token-of-this-job")

    code, line = agent(tmp_path, url, wrong, good)
    assert code == 2 and "rejected the token" in line
    code, line = agent(tmp_path, url, token, foreign.issue("agent"))
    assert code == 2 and "is not signed by the authority in --tls-ca" in line
    mixed = TlsFiles(cert=foreign.issue("mixed").cert, key=str(foreign.folder / "mixed.key"), ca=good.ca)
    code, line = agent(tmp_path, url, token, mixed)
    assert code == 2 and "mixed.pem is not signed by the authority in --tls-ca" in line
    code, line = agent(tmp_path, url, token, authority.issue("late", expired=True))
    assert code == 2 and "late.pem has expired" in line
    code, line = agent(tmp_path, url.replace("127.0.0.1", "localhost"), token, good)
    assert code == 2 and "is for another host" in line
    code, line = agent(tmp_path, url, token, None)
    assert code == 2 and "requires --tls-cert, --tls-key and --tls-ca" in line
    code, line = agent(tmp_path, url.removeprefix("https://"), token, None)
    assert code == 1 and "it may require TLS" in line
    token.chmod(0o644)
    code, line = agent(tmp_path, url, token, good)
    assert code == 2 and "can be read by others" in line
    token.chmod(0o600)
    reader = controller.run.read_token_file
    code, line = agent(tmp_path, url, reader, good)
    assert code == 1 and "token is read-only" in line


def test_job_runs_over_tls_without_leaking_the_token(
    references: Path, tmp_path: Path, authority: Authority
) -> None:
    baseline = reference(references, ARGUMENTS, 2)
    # All nodes share one certificate. They are identified by address and token.
    environment = authority.issue("everybody", ["127.0.0.1"]).environment()
    with cluster(
        tmp_path, ARGUMENTS, ranks_per_node=1, spares=1, permitted=6, environment=environment
    ) as job:
        job.wait_for_spares(["hot"])
        words = [word for process in psutil.process_iter() for word in _command_line(process)]
        assert str(job.token_file) in words and not any(job.token in word for word in words)
        (victim,) = job.nodes["node1"].workers().values()
        victim.kill()
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline)
    written = [path for path in tmp_path.rglob("*") if path.is_file()]
    names = {path.name for path in written}
    assert {
        "ledger.sqlite",
        "job.json",
        "controller.console.txt",
        "agent.console.txt",
        "worker-0.stderr",
    } <= names, names
    # Only the token file may contain the token: no console output, log, diagnostics file or ledger.
    assert [path for path in written if job.token.encode() in path.read_bytes()] == [job.token_file]


def _command_line(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []
