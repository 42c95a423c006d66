"""Jobs whose controller runs on another machine, or is dead: what is asked, what is said, which command starts it again."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.agent.control.failover import MOVED
from keepstep.cli.job_options import asked_by, find_job
from keepstep.cli.main import run
from keepstep.cli.progress import follow_moves
from keepstep.client.job import JobElsewhere, NoAnswer, ask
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
from keepstep.launcher.restart_command import command_again
from keepstep.ledger.rundir import Address, RunDirectory, newest_run, write_private
from keepstep.ledger.store import Ledger
from keepstep.wire.auth import read_token
from keepstep.wire.codec import encode
from tests.support.certificates import Authority
from tests.unit.controller import scripted

TOKEN = "a-token-of-the-tests-only"
NOBODY = 2**22 + 7  # above every process id


@pytest.fixture
def left(tmp_path: Path) -> RunDirectory:
    """A run without an end, whose controller's process is not there; port 9 answers nobody."""
    found = RunDirectory(tmp_path)
    found.make()
    with Ledger(found.ledger) as ledger:
        ledger.append("job", {"job": "j", "world_size": 1})
    found.publish_address("http://127.0.0.1:9", "j", TOKEN)
    change(found, pid=NOBODY)
    return found


def change(found: RunDirectory, **values: object) -> None:
    body = json.loads(found.address_file.read_text())
    write_private(found.address_file, json.dumps({**body, **values}))


def test_a_process_that_is_gone_from_this_machine_is_lost(
    left: RunDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    assert left.address() is None
    assert run(["status", str(left), "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["state"], status["silence"], status["again"]) == ("lost", None, None)


def test_over_a_shared_disk_a_controller_is_asked_and_not_called_dead(
    left: RunDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    change(left, machine="another", host="node7")
    address = left.address()
    assert address is not None and address.host == "node7"
    assert run(["status", str(left)]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "does not answer" in text and "it was started on node7" in text and "is gone" not in text


def test_after_its_machine_was_restarted_a_dead_controller_s_command_is_shown_there(
    left: RunDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    def said() -> str:
        assert run(["status", str(left)]) == 0
        return capsys.readouterr().out

    change(left, machine="the boot before/1")  # as this machine wrote it then
    assert "its controller is dead, and its workers with it: start the job again" in " ".join(said().split())
    write_private(left.job_file, json.dumps({"again": "cd /w && keepstep controller t.py"}))
    text = said()
    assert "If this machine was restarted since" in text and "\n  cd /w && keepstep controller t.py\n" in text
    change(left, host=f"not-{socket.gethostname()}")
    assert "keepstep controller" not in said()


def test_the_ledger_of_a_node_that_took_the_controllers_place_is_found_in_its_run_directory(
    left: RunDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a shared disk, and on that node, `keepstep status` showed the dead controller's, or none."""
    monkeypatch.chdir(left.path.parent)
    for number, name in (("9", "a"), ("10", "b-c")):
        place = left.path / f"controller-{number}-{name}"
        place.mkdir()
        Ledger(place / "ledger.sqlite").close()
    assert str(find_job(str(left), None, None, None)) == str(place)
    assert str(find_job(str(place), None, None, None)) == str(place)
    left.ledger.unlink()
    assert newest_run(left.path.parent).path.samefile(place)
    assert str(find_job(None, str(left), None, None, nodes_do=True)) == str(left), "this node's own logs"


def test_a_controller_that_took_anothers_place_is_known_by_its_address_and_not_by_name(
    tmp_path: Path,
) -> None:
    """Its certificate is for another name, as between nodes: neither `keepstep status` there nor a restarted agent reached it."""
    files = Authority(tmp_path / "tls").issue("node", ["localhost"])

    async def story(job: scripted.Job, running: asyncio.Task[int]) -> None:
        server = Server(build_app(job.controller), bind("127.0.0.1", 0), tls=files)
        server.start()
        place = RunDirectory(tmp_path)
        for named in (False, True):
            place.publish_address(server.url, "j", scripted.TOKEN, tls=files, named=named)
            address = place.address()
            assert address is not None
            if named:
                with pytest.raises(NoAnswer, match="not valid for"):
                    await asyncio.to_thread(ask, address, "/api/status")
            else:
                assert (await asyncio.to_thread(ask, address, "/api/status"))["job"] == "j"
        await server.stop()
        job.controller.request_stop("SIGTERM", hard=True)

    scripted.play(tmp_path, scripted.ScriptedMachine({StopRequested: scripted.END}), story)
    (tmp_path / MOVED).write_bytes(encode(ControllerMoved(job="j", term=2, url="wss://10.0.0.2:7/agent")))
    assert moved_to(tmp_path) == Endpoint("10.0.0.2", 7, named=False)


# Each command while one file or folder is closed, in a process that may not read everything as root does.
WHILE_CLOSED = """
import json, os, sys
from keepstep.cli.main import run
for path, command in json.loads(sys.argv[1]):
    mode = os.stat(path).st_mode
    os.chmod(path, 0)
    code = run(command)
    os.chmod(path, mode)
    print(f"exit {code}", flush=True)
"""


def test_another_users_job_is_neither_called_dead_nor_passed_over(left: RunDirectory) -> None:
    change(left, pid=os.getpid())
    log = left.path / "logs" / "worker-0.stdout"
    log.touch()
    named = ["--run", str(left)]
    steps = [
        (left.address_file, ["status", *named], 0),
        (left.address_file, ["migrate", "--rank", "0", *named], 2),
        (log, ["logs", *named], 2),
        (left.ledger, ["incidents", *named], 2),
        (left.path, ["status", *named], 2),
        (left.path, ["guarantee", "report", str(left.path.parent)], 2),
    ]
    asked = json.dumps([(str(path), command) for path, command, _ in steps])
    prefix = [] if os.geteuid() else ["setpriv", "--bounding-set", "-dac_override,-dac_read_search"]
    done = subprocess.run(
        [*prefix, sys.executable, "-c", WHILE_CLOSED, asked],
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60, check=True,
    )  # fmt: skip
    answers = re.split(r"exit (\d+)\n", done.stdout)
    assert [int(code) for code in answers[1::2]] == [code for _, _, code in steps], done.stdout
    for (path, _, code), said in zip(steps, answers[::2], strict=False):
        assert f"{path} is closed to you: it belongs to " in said and "is gone" not in said
        assert code == 0 or said.count("\n") == 1


def test_a_controller_is_named_by_its_address_and_a_token_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_private(tmp_path / "t", TOKEN)
    found = find_job(None, None, "node0:29400", "t")
    assert isinstance(found, JobElsewhere)
    assert (found.address().url, found.address().token) == ("http://node0:29400", TOKEN)
    for wrong, why in (
        ((None, "r", "node0", "t"), "both name a job"),
        ((None, "r", None, "t"), "belongs to --join"),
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
def test_where_nobody_answers_it_is_one_line(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_private(tmp_path / "t", TOKEN)
    assert run([*command.split(), "--join", "127.0.0.1:9", "--token-file", str(tmp_path / "t")]) == 1
    said = capsys.readouterr().err
    assert "127.0.0.1:9 does not answer" in said and said.count("\n") == 1


# What changes something, and what the controller is to hear of it.
CHANGES = {
    "migrate --rank 1 --wait 0": MigrationRequested(rank=1, reason="asked for by hand", by="me"),
    "drain n --wait 0": DrainRequested(node="n", reason="asked for by hand", by="me"),
    "undrain n": UndrainRequested(node="n"),
    "fill add --priority 2 -- a -b": BackfillAdded(command=("a", "-b"), directory="", priority=2, by="me"),
    "fill remove 1": BackfillRemoved(fill=1),
}


def test_another_machine_changes_a_job_with_its_token_and_only_looks_with_the_readers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("LOGNAME", "me")
    write_private(tmp_path / "full", scripted.TOKEN)
    write_private(tmp_path / "reader", read_token(scripted.TOKEN))
    signal = "health report --node n --kind nhc"

    async def story(job: scripted.Job, running: asyncio.Task[int]) -> None:
        async def told(command: str, token: str) -> tuple[int, str]:
            name, *words = command.split()
            at = 1 if name in ("fill", "health") and words else 0
            named = ["--join", job.server.url, "--token-file", str(tmp_path / token)]
            code = await asyncio.to_thread(run, [name, *words[:at], *named, *words[at:]])
            said = capsys.readouterr()
            return code, said.out + said.err

        async with scripted.agent(job):
            for command in (*CHANGES, signal):
                code, said = await told(command, "reader")
                assert code == 2 and "this token may only read" in said and said.count("\n") == 1, command
            assert not asked(job)
            assert await told("fill list", "reader") == (0, "no fill jobs\n")
            assert (await told("health", "reader"))[0] == 0
            for command in (*CHANGES, signal):
                code, said = await told(command, "full")
                assert code == 0, said
            assert json.loads((await told("health --json", "reader"))[1])["nodes"]["n"]
        await job.request("POST", "/api/stop", body=b'{"hard": true}')

    def asked(job: scripted.Job) -> list[object]:
        return [event for event in job.machine.told if type(event) in map(type, CHANGES.values())]

    job, _ = scripted.play(tmp_path, Willing({StopRequested: scripted.END}), story)
    assert asked(job) == list(CHANGES.values())


class Willing(scripted.ScriptedMachine):
    """It refuses nothing."""

    def refusal(self, event: object) -> None:
        return None


def test_where_no_controller_lives_nobody_says_that_there_are_no_fill_jobs(
    left: RunDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    for command in ("fill list", "health", "undrain n"):
        assert run([*command.split(), "--run", str(left)]) == 2
        said = capsys.readouterr()
        assert not said.out and "no living controller that could be asked" in said.err
    change(left, pid=os.getpid())
    assert run(["fill", "list", "--run", str(left)]) == 1
    assert "127.0.0.1:9 does not answer" in capsys.readouterr().err


def test_a_move_whose_controller_falls_silent_is_not_called_failed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    job = JobElsewhere(Address(url="http://127.0.0.1:9", token=TOKEN, pid=0, job=""))
    assert follow_moves(job, {0: 0}, 1.0) == EXIT_TEMPFAIL
    assert "does not answer" in (said := capsys.readouterr().err) and "not known here" in said


def test_a_node_s_own_folder_and_a_controller_are_two_ways(capsys: pytest.CaptureFixture[str]) -> None:
    for words in (["--join", "n0", "report"], ["report", "--join", "n0"]):
        assert run(["health", *words, "--dir", "d", "--kind", "k"]) == 2
        assert "--join asks a controller: give one" in capsys.readouterr().err


def test_the_command_that_starts_a_controller_again_finds_its_run_directory_from_anywhere(
    tmp_path: Path,
) -> None:
    typed = ["/bin/keepstep", "controller", "--nnodes", "2", "t.py", "--run", "a b"]
    line = command_again(typed, "t.py", tmp_path, {})
    assert line == (
        f"cd {os.getcwd()} && keepstep controller --log-dir {tmp_path} --nnodes 2 t.py --run 'a b'"
    )
    typed = ["/bin/keepstep", "controller", "--run=r", "t.py"]
    assert command_again(typed, "t.py", tmp_path, {}).endswith("&& keepstep controller --run=r t.py")


def test_that_command_has_the_settings_that_were_variables_and_no_secret(tmp_path: Path) -> None:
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
    line = command_again(["keepstep", "controller", "t.py"], "t.py", tmp_path, given)
    words = shlex.split(line.partition(" && ")[2])
    assert sorted(words[:4]) == [
        "KEEPSTEP_CONFIG=my settings.toml", "KEEPSTEP_NNODES=4", "KEEPSTEP_TOKEN_FILE=/t", "PET_NPROC_PER_NODE=8"
    ]  # fmt: skip
    assert words[4:] == ["keepstep", "controller", "--log-dir", str(tmp_path), "t.py"]


def test_under_systemd_the_unit_is_started_and_not_the_unit_of_whoever_started_it(tmp_path: Path) -> None:
    def line(group: str, pid: int) -> str:
        (tmp_path / "cgroup").write_text(f"1:name=systemd:{group}\n0::{group}\n")
        environ = {"INVOCATION_ID": "0f", "SYSTEMD_EXEC_PID": str(pid), "KEEPSTEP_NNODES": "4"}
        return command_again(["k", "controller", "t.py"], "t.py", tmp_path, environ, tmp_path / "cgroup")

    ours = "/system.slice/system-keepstep\\x2dcontroller.slice/keepstep-controller@gpt.service"
    assert line(ours, os.getpid()) == "systemctl start keepstep-controller@gpt.service"
    users = "/user.slice/user-7.slice/user@7.service/app.slice/train.service"
    assert line(users, os.getpid()) == "systemctl --user start train.service"
    assert "keepstep controller" in line("/system.slice/cron.service", os.getppid())
    assert "keepstep controller" in line("/user.slice/user-7.slice/session-1.scope", os.getpid())


def test_proposed_commands_name_the_job_as_it_was_named() -> None:
    assert asked_by(None, None, None) == ""
    assert asked_by("my run", None, None) == " --run 'my run'"
    assert asked_by(None, "n0", "t") == " --join n0 --token-file t"
