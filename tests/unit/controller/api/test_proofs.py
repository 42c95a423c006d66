"""The full token never crosses the network, and a recording of the traffic controls nothing."""

import asyncio
import contextlib
import hashlib
import re
from unittest.mock import AsyncMock

import pytest
from websockets.asyncio.server import serve

from keepstep.agent.control.client import ControllerConnection
from keepstep.client.job import get_json, post
from keepstep.core import events as evt
from keepstep.inputs.redaction import Redactor
from keepstep.ledger.rundir import Address
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import AgentWelcome
from keepstep.wire.transport import auth
from tests.support.proofs import add_challenge
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import END, HELLO, SPEC, TOKEN, ScriptedMachine, run_scenario


def port_of(job):
    return int(job.server.url.rpartition(":")[2])


@contextlib.asynccontextmanager
async def recorded(job):
    """Yield the address of a relay to the controller, and the bytes that pass it in either direction."""
    passed = bytearray()

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                passed.extend(data)
                writer.write(data)

    async def relay(reader, writer):
        upstream = await asyncio.open_connection("127.0.0.1", port_of(job))
        await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))

    with contextlib.closing(await asyncio.start_server(relay, "127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield Address(url=url, token=TOKEN, pid=0, job=""), passed


async def status_of(job, request: bytes) -> int:
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(job))
    with contextlib.closing(writer):
        writer.write(request)
        return int((await reader.readline()).split()[1])


def run(tmp_path, scenario):
    async def then_stop(job, running):
        await scenario(job)
        job.controller.request_stop("SIGTERM")

    machine = ScriptedMachine({evt.StopRequested: END})
    run_scenario(tmp_path, machine, then_stop)
    return machine


def test_recorded_requests_hold_nothing_that_controls_the_job(tmp_path):
    async def scenario(job):
        async with recorded(job) as (address, passed):
            assert (await asyncio.to_thread(get_json, address, "/api/job"))["job"] == SPEC.job
            status, error = await asyncio.to_thread(post, address, "/api/stop?cause=none", {})
        assert status == 400 and "cause must be" in error  # so it was admitted
        assert TOKEN.encode() not in passed
        assert await status_of(job, passed[passed.index(b"POST ") :].partition(b"HTTP/1.1 400")[0]) == 401
        (seen,) = set(re.findall(r"Bearer (\S+)", passed.decode()))
        assert (await job.request("POST", "/api/stop", seen))[0] == 403

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("target", "body", "status"),
    [
        ("/api/moves", b"{}", 400),
        ("/api/stop", b"{}", 401),
        ("/api/moves?a", b"{}", 401),
        ("/api/moves", b"[]", 401),
    ],
)
def test_proof_fits_only_its_own_request(tmp_path, target, body, status):
    async def scenario(job):
        async with recorded(job) as (address, passed):
            await asyncio.to_thread(get_json, address, auth.CHALLENGE_PATH)
        (challenge,) = re.findall(rf"(?i){auth.CHALLENGE_HEADER}: (\S+)", passed.decode())
        digest = hashlib.sha256(b"{}").hexdigest()
        proof = auth.prove(TOKEN, challenge, "POST", "/api/moves", "", digest)
        head = (
            f"POST {target} HTTP/1.1\r\nHost: x\r\nAuthorization: Keepstep {challenge} {digest} {proof}\r\n"
        )
        assert await status_of(job, f"{head}Content-Length: 2\r\n\r\n".encode() + body) == status

    run(tmp_path, scenario)


def test_agent_gives_a_stranger_no_token_and_takes_no_job_from_it():
    async def main():
        hellos, problems, welcomes = [], [], []

        async def stranger(socket):
            hellos.append(await socket.recv())
            echoed = decode(hellos[-1]).proof
            await socket.send(encode(AgentWelcome(job="j", world_size=1, spec=SPEC, proof=echoed)))
            await socket.wait_closed()

        async with serve(stranger, "127.0.0.1", 0, process_response=add_challenge) as server:
            connection = ControllerConnection(
                f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/agent",
                lambda: HELLO,
                welcomes.append,
                AsyncMock(),
                token=TOKEN,
                redactor=Redactor(),
                log_line=lambda text, level: problems.append(text),
            )
            running = asyncio.create_task(connection.run())
            await wait_until_async(lambda: len(hellos) >= 2, 30, "a second attempt")
            connection.leave("the test is over")
            await running
        assert not welcomes and TOKEN.encode() not in b"".join(hellos)
        assert "is not this job's controller" in problems[0]

    asyncio.run(main())


def test_text_of_a_request_is_redacted_before_the_state_machine_sees_it(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "q8w7e6r5")

    async def scenario(job):
        await job.request("POST", "/api/stop", body=b'{"reason": "q8w7e6r5 has expired"}')

    assert run(tmp_path, scenario).received[0].reason == "*** has expired"
