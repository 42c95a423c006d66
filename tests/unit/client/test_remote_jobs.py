"""Commands against a remote or dead controller, and the command that restarts it."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.agent.control.failover import MOVED_FILE
from keepstep.cli.job_options import find_job, job_flags
from keepstep.cli.main import run
from keepstep.cli.progress import follow_migrations
from keepstep.client.job import RemoteJob, RequestFailed, get_json
from keepstep.config.addresses import Endpoint
from keepstep.controller.api.app import build_app
from keepstep.controller.api.server import Server, bind
from keepstep.core.events import (
    BackfillAdded,
    BackfillRemoved,
    DrainRequested,
    MigrationRequested,
    StopRequested,
    UndrainRequested,
)
from keepstep.core.failover.messages import ControllerMoved
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_TEMPFAIL
from keepstep.launcher.controller_host import moved_to
from keepstep.launcher.restart_command import build_restart_command
from keepstep.ledger.rundir import Address, RunDirectory, newest_run
from keepstep.ledger.store import Ledger
from keepstep.system import private_files
from keepstep.wire.codec import encode
from keepstep.wire.transport.auth import read_token
from tests.support.certificates import Authority
from tests.unit.controller import scripted

TOKEN = "a-token-of-the-tests-only"
UNUSED_PID = 2**22 + 7  # above the largest possible PID


@pytest.fixture
def dead_run(tmp_path: Path) -> RunDirectory:
    """An unfinished run whose controller process does not exist. Nothing listens on port 9."""
    found = RunDirectory(tmp_path)
    found.make()
    with Ledger(found.ledger) as ledger:
        ledger.append("job", {"job": "j", "world_size": 1})
    found.publish_address("http://127.0.0.1:9", "j", TOKEN)
    change(found, pid=UNUSED_PID)
    return found


def change(found: RunDirectory, **values: object) -> None:
    body = json.loads(found.address_file.read_text())
    private_files.replace(found.address_file, json.dumps({**body, **values}))


def test_dead_local_controller_is_reported_as_lost(
    dead_run: RunDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    assert dead_run.address() is None
    assert run(["status", str(dead_run), "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["state"], status["silence"], status["again"]) == ("lost", None, None)


def test_controller_on_another_machine_is_not_reported_as_dead(
    dead_run: RunDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    change(dead_run, machine="another", host="node7")
    address = dead_run.address()
    assert address is not None and address.host == "node7"
    assert run(["status", str(dead_run)]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "is not responding" in text and "it was started on node7" in text and "controller died" not in text


def test_restart_command_is_shown_after_a_reboot(
    dead_run: RunDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    def output() -> str:
        assert run(["status", str(dead_run)]) == 0
        return capsys.readouterr().out

    change(dead_run, machine="the boot before/1")  # the identity of this machine before a reboot
    assert "its controller is dead, and so are its workers: restart the job" in " ".join(output().split())
    private_files.replace(dead_run.job_file, json.dumps({"again": "cd /w && keepstep controller t.py"}))
    text = output()
    assert "If this machine has rebooted since" in text and "\n  cd /w && keepstep controller t.py\n" in text
    change(dead_run, host=f"not-{socket.gethostname()}")
    assert "keepstep controller" not in output()


def test_run_directory_resolves_to_newest_controller_after_failover(
    dead_run: RunDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: on a shared disk or on that node, status showed the old ledger or none."""
    monkeypatch.chdir(dead_run.path.parent)
    for number, name in (("9", "a"), ("10", "b-c")):
        place = dead_run.path / f"controller-{number}-{name}"
        place.mkdir()
        Ledger(place / "ledger.sqlite").close()
    assert str(find_job(str(dead_run), None, None, None)) == str(place)
    assert str(find_job(str(place), None, None, None)) == str(place)
    dead_run.ledger.unlink()
    assert newest_run(dead_run.path.parent).path.samefile(place)
    assert str(find_job(None, str(dead_run), None, None, include_agent_only=True)) == str(dead_run), (
        "this node's own logs"
    )


def test_replacement_controller_certificate_is_not_checked_by_name(
    tmp_path: Path,
) -> None:
    """Regression: its certificate names another host, so status and restarted agents could not connect."""
    files = Authority(tmp_path / "tls").issue("node", ["localhost"])

    async def scenario(job: scripted.Job, running: asyncio.Task[int]) -> None:
        server = Server(build_app(job.controller), bind("127.0.0.1", 0), tls=files)
        server.start()
        place = RunDirectory(tmp_path)
        for named in (False, True):
            place.publish_address(server.url, "j", scripted.TOKEN, tls=files, named=named)
            address = place.address()
            assert address is not None
            if named:
                with pytest.raises(RequestFailed, match="not valid for"):
                    await asyncio.to_thread(get_json, address, "/api/status")
            else:
                assert (await asyncio.to_thread(get_json, address, "/api/status"))["job"] == "j"
        await server.stop()
        job.controller.request_stop("SIGTERM", hard=True)

    scripted.run_scenario(tmp_path, scripted.ScriptedMachine({StopRequested: scripted.END}), scenario)
    (tmp_path / MOVED_FILE).write_bytes(
        encode(ControllerMoved(job="j", term=2, url="wss://10.0.0.2:7/agent"))
    )
    assert asyncio.run(moved_to(tmp_path)) == Endpoint("10.0.0.2", 7, named=False)


# Runs each command with one path made unreadable. The process must not have root's permission override.
RUN_WITH_UNREADABLE_PATH = """
import json, os, sys
from keepstep.cli.main import run
for path, command in json.loads(sys.argv[1]):
    mode = os.stat(path).st_mode
    os.chmod(path, 0)
    code = run(command)
    os.chmod(path, mode)
    print(f"exit {code}", flush=True)
"""


@pytest.mark.slow
def test_permission_error_on_another_users_job_is_reported(dead_run: RunDirectory, tmp_path_factory) -> None:
    # The last command searches the run's parent, which must not hold the files of other tests.
    dead_run = RunDirectory(shutil.copytree(dead_run.path, tmp_path_factory.mktemp("runs") / "run"))
    change(dead_run, pid=os.getpid())
    log = dead_run.path / "logs" / "worker-0.stdout"
    log.touch()
    named = ["--run", str(dead_run)]
    steps = [
        (dead_run.address_file, ["status", *named], 0),
        (dead_run.address_file, ["migrate", "--rank", "0", *named], 2),
        (log, ["logs", *named], 2),
        (dead_run.ledger, ["incidents", *named], 2),
        (dead_run.path, ["status", *named], 2),
        (dead_run.path, ["guarantee", "report", str(dead_run.path.parent)], 2),
    ]
    asked = json.dumps([(str(path), command) for path, command, _ in steps])
    prefix = [] if os.geteuid() else ["setpriv", "--bounding-set", "-dac_override,-dac_read_search"]
    done = subprocess.run(
        [*prefix, sys.executable, "-c", RUN_WITH_UNREADABLE_PATH, asked],
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60, check=True,
    )  # fmt: skip
    answers = re.split(r"exit (\d+)\n", done.stdout)
    assert [int(code) for code in answers[1::2]] == [code for _, _, code in steps], done.stdout
    for (path, _, code), output in zip(steps, answers[::2], strict=False):
        assert f"permission denied: {path} belongs to " in output and "controller died" not in output
        assert code == 0 or output.count("\n") == 1


def test_join_selects_a_job_by_address_and_token_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    private_files.replace(tmp_path / "t", TOKEN)
    found = find_job(None, None, "node0:29400", "t")
    assert isinstance(found, RemoteJob)
    assert (found.address().url, found.address().token) == ("http://node0:29400", TOKEN)
    for wrong, why in (
        ((None, "r", "node0", "t"), "are mutually exclusive"),
        ((None, "r", None, "t"), "requires --join"),
        ((None, None, "node0", None), "needs the job's token"),
        ((None, None, "https://node0", "t"), "--tls-cert"),
    ):
        with pytest.raises(UsageError, match=why):
            find_job(*wrong)


@pytest.mark.parametrize(
    "command",
    [
        "status", "incidents", "incidents show 1", "logs", "replicas", "status --watch", "migrate --rank 0", "drain n",
        "undrain n", "health", "health report --node n --kind k", "fill add true", "fill list", "fill remove 1",
    ],
)  # fmt: skip
def test_unreachable_controller_gives_one_line_error(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    private_files.replace(tmp_path / "t", TOKEN)
    assert run([*command.split(), "--join", "127.0.0.1:9", "--token-file", str(tmp_path / "t")]) == 1
    output = capsys.readouterr().err
    assert "127.0.0.1:9 is not responding" in output and output.count("\n") == 1


# Commands that change a job, and the event that the controller must receive for each.
CHANGES = {
    "migrate --rank 1 --wait 0": MigrationRequested(rank=1, reason="manual request", by="me"),
    "drain n --wait 0": DrainRequested(node="n", reason="manual request", by="me"),
    "undrain n": UndrainRequested(node="n"),
    "fill add --priority 2 -- a -b": BackfillAdded(command=("a", "-b"), directory="", priority=2, by="me"),
    "fill remove 1": BackfillRemoved(fill=1),
}


def test_remote_changes_require_the_full_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("LOGNAME", "me")
    private_files.replace(tmp_path / "full", scripted.TOKEN)
    private_files.replace(tmp_path / "reader", read_token(scripted.TOKEN))
    signal = "health report --node n --kind nhc"

    async def scenario(job: scripted.Job, running: asyncio.Task[int]) -> None:
        async def invoke(command: str, token: str) -> tuple[int, str]:
            name, *words = command.split()
            at = 1 if name in ("fill", "health") and words else 0
            named = ["--join", job.server.url, "--token-file", str(tmp_path / token)]
            code = await asyncio.to_thread(run, [name, *words[:at], *named, *words[at:]])
            output = capsys.readouterr()
            return code, output.out + output.err

        async with scripted.agent(job):
            for command in (*CHANGES, signal):
                code, output = await invoke(command, "reader")
                assert code == 2 and "this token is read-only" in output and output.count("\n") == 1, command
            assert not asked(job)
            assert await invoke("fill list", "reader") == (0, "no backfill jobs\n")
            assert (await invoke("health", "reader"))[0] == 0
            for command in (*CHANGES, signal):
                code, output = await invoke(command, "full")
                assert code == 0, output
            assert json.loads((await invoke("health --json", "reader"))[1])["nodes"]["n"]
        await job.request("POST", "/api/stop", body=b'{"hard": true}')

    def asked(job: scripted.Job) -> list[object]:
        return [event for event in job.machine.received if type(event) in map(type, CHANGES.values())]

    job, _ = scripted.run_scenario(tmp_path, AcceptingMachine({StopRequested: scripted.END}), scenario)
    assert asked(job) == list(CHANGES.values())


class AcceptingMachine(scripted.ScriptedMachine):
    """A machine that accepts every request."""

    def rejection_reason(self, event: object) -> None:
        return None


def test_commands_fail_without_a_running_controller(
    dead_run: RunDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    for command in ("fill list", "health", "undrain n"):
        assert run([*command.split(), "--run", str(dead_run)]) == 2
        output = capsys.readouterr()
        assert not output.out and "has no running controller" in output.err
    change(dead_run, pid=os.getpid())
    assert run(["fill", "list", "--run", str(dead_run)]) == 1
    assert "127.0.0.1:9 is not responding" in capsys.readouterr().err


def test_migration_result_is_unknown_when_controller_stops_responding(
    capsys: pytest.CaptureFixture[str],
) -> None:
    job = RemoteJob(Address(url="http://127.0.0.1:9", token=TOKEN, pid=0, job=""))
    assert follow_migrations(job, {0: 0}, 1.0) == EXIT_TEMPFAIL
    assert (
        "is not responding" in (output := capsys.readouterr().err)
        and "the result of the migration is unknown" in output
    )


def test_health_report_rejects_dir_with_join(capsys: pytest.CaptureFixture[str]) -> None:
    for words in (["--join", "n0", "report"], ["report", "--join", "n0"]):
        assert run(["health", *words, "--dir", "d", "--kind", "k"]) == 2
        assert "--dir and --join are mutually exclusive" in capsys.readouterr().err


def test_restart_command_works_from_any_directory(
    tmp_path: Path,
) -> None:
    typed = ["/bin/keepstep", "controller", "--nnodes", "2", "t.py", "--run", "a b"]
    line = build_restart_command(typed, "t.py", tmp_path, {})
    assert line == (
        f"cd {os.getcwd()} && keepstep controller --log-dir {tmp_path} --nnodes 2 t.py --run 'a b'"
    )
    typed = ["/bin/keepstep", "controller", "--run=r", "t.py"]
    assert build_restart_command(typed, "t.py", tmp_path, {}).endswith("&& keepstep controller --run=r t.py")


def test_restart_command_includes_settings_variables_but_no_secrets(tmp_path: Path) -> None:
    given = {
        "KEEPSTEP_NNODES": "4",
        "PET_NPROC_PER_NODE": "8",
        "KEEPSTEP_CONFIG": "my settings.toml",
        "KEEPSTEP_TOKEN_FILE": "/t",
        "KEEPSTEP_LOG_DIR": "r",
        "KEEPSTEP_JOB_TOKEN": "a secret",
        "KEEPSTEP_WEBHOOK_SECRET": "another secret",
        "HOME": "/root",
    }
    line = build_restart_command(["keepstep", "controller", "t.py"], "t.py", tmp_path, given)
    words = shlex.split(line.partition(" && ")[2])
    assert sorted(words[:4]) == [
        "KEEPSTEP_CONFIG=my settings.toml", "KEEPSTEP_NNODES=4", "KEEPSTEP_TOKEN_FILE=/t", "PET_NPROC_PER_NODE=8"
    ]  # fmt: skip
    assert words[4:] == ["keepstep", "controller", "--log-dir", str(tmp_path), "t.py"]


def test_restart_command_uses_systemd_only_for_the_main_process(tmp_path: Path) -> None:
    def line(group: str, pid: int) -> str:
        (tmp_path / "cgroup").write_text(f"1:name=systemd:{group}\n0::{group}\n")
        environ = {"INVOCATION_ID": "0f", "SYSTEMD_EXEC_PID": str(pid), "KEEPSTEP_NNODES": "4"}
        return build_restart_command(
            ["k", "controller", "t.py"], "t.py", tmp_path, environ, tmp_path / "cgroup"
        )

    ours = "/system.slice/system-keepstep\\x2dcontroller.slice/keepstep-controller@gpt.service"
    assert line(ours, os.getpid()) == "systemctl start keepstep-controller@gpt.service"
    users = "/user.slice/user-7.slice/user@7.service/app.slice/train.service"
    assert line(users, os.getpid()) == "systemctl --user start train.service"
    assert "keepstep controller" in line("/system.slice/cron.service", os.getppid())
    assert "keepstep controller" in line("/user.slice/user-7.slice/session-1.scope", os.getpid())


def test_suggested_commands_repeat_the_job_flags() -> None:
    assert job_flags(None, None, None) == ""
    assert job_flags("my run", None, None) == " --run 'my run'"
    assert job_flags(None, "n0", "t") == " --join n0 --token-file t"
