"""The cases of TRL's server mode that no job test reaches."""

import socket
from types import SimpleNamespace

import pytest
import requests

from keepstep.errors import KeepstepError
from keepstep.transparent import library_limits
from keepstep.transparent.external.api import SilencedCall
from keepstep.transparent.integrations import vllm
from keepstep.transparent.integrations.trl import connection
from keepstep.transparent.integrations.trl.resource import RolloutServer


def test_server_that_still_waits_for_the_lost_rank_is_named(monkeypatch):
    monkeypatch.setattr(connection, "ANSWER_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as stuck, requests.Session() as session:
        session.trust_env = False
        client = SimpleNamespace(session=session, base_url=f"http://127.0.0.1:{stuck.getsockname()[1]}")
        with pytest.raises(KeepstepError, match=f"{client.base_url} does not answer.*Restart the server"):
            connection.reconnect(client, connection.WeightConnection(args=(), kwargs={}, was_silenced=True))


def test_silenced_update_gathers_every_parameter():
    def update_named_params(self, metadata, named_params):
        raise AssertionError

    parameters = iter(["first", "second"])
    call = SilencedCall("VLLMClient.update_named_params", (None, [], parameters), {}, update_named_params)
    RolloutServer().substitute(call)
    assert not list(parameters)


def test_only_a_communicator_that_nothing_reconnects_ends_protection(monkeypatch):
    monkeypatch.setattr(library_limits, "_unprotected", [])
    with vllm.recoverable(vllm.COMMUNICATOR):
        vllm._construct(vllm.COMMUNICATOR, lambda: None)
    assert library_limits.why_unprotected() is None
    vllm._construct(vllm.COMMUNICATOR, lambda: None)
    assert library_limits.why_unprotected() == vllm.COMMUNICATOR
