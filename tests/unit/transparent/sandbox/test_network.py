"""The network guard and private ports, with real clients and a mock service."""

from __future__ import annotations

import contextlib
import multiprocessing.connection
import os
import socket
import subprocess
import textwrap

import pytest

from keepstep.transparent.drill.outcome import of_error
from keepstep.transparent.sandbox.network.downloads import is_download_command
from keepstep.transparent.sandbox.network.peers import ScriptListeners, SocketAddress
from tests.support.certificates import Authority
from tests.support.mock_service import mock_service

GUARDED = """
import socket, urllib.request
from keepstep.transparent.integrations import catalog
from keepstep.transparent.sandbox.network import guard
from keepstep.transparent.sandbox.network.ports import PrivatePorts
URL = os.environ["URL"]
ADDRESS = ("127.0.0.1", int(URL.rpartition(":")[2]))

def stop(contact):
    print(f"STOPPED {contact.peer} can_wait={contact.can_wait} request={contact.request}", file=sys.stderr, flush=True)
    os.killpg(os.getpid(), 9)

if os.fork():  # like a drill, the guarded process is killed with its children
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]) > 0)
os.setsid()
catalog.declare()
sandbox.enter()
guard.install(stop, sandbox.scratch_directory(), is_drill=os.environ["ROLE"] == "drill")
catalog.watch()
"""
IN_CHILD = """
import multiprocessing
child = multiprocessing.get_context({!r}).Process(target=urllib.request.urlopen, args=(URL + {!r},))
child.start()
child.join()
"""
CONTACTS = {
    "get": "urllib.request.urlopen(URL + '/next')",
    "named-like-a-file": "urllib.request.urlretrieve(URL + '/next.npy', 'x')",
    "curl-for-a-file": "os.system(f'curl -sf {URL}/next.npy')",
    "put-file": "import requests; requests.put(URL + '/model.pt', b'1')",
    "tcp": "socket.create_connection(ADDRESS)",
    "udp": "socket.socket(type=socket.SOCK_DGRAM).sendto(b'1', ADDRESS)",
    "connected-udp": "udp = socket.socket(type=socket.SOCK_DGRAM); udp.connect(ADDRESS); udp.sendmsg([b'1'])",
    "asyncio": "import asyncio, httpx; asyncio.run(httpx.AsyncClient().get(URL + '/next'))",
    "callback": "urllib.request.urlretrieve('file:///dev/null', 'x', lambda *_: urllib.request.urlopen(URL))",
    "fork": IN_CHILD.format("fork", "/next"),
    "spawn": IN_CHILD.format("spawn", "/next"),
    "forkserver": IN_CHILD.format("forkserver", "/next"),
    "udp-program": "subprocess.run([sys.executable, '-c', f'import socket; socket.socket(2, 2).sendto(bytes(1), {ADDRESS})'])",
    "grpc": "import grpc; grpc.insecure_channel('%s:%d' % ADDRESS)",
    "grpc-aio": "import grpc; grpc.aio.insecure_channel('%s:%d' % ADDRESS)",
}
one_mechanism = pytest.mark.parametrize("site", ["auto"], indirect=True)


@pytest.fixture
def service():
    with mock_service() as running:
        yield running


def run_guarded(site, service, code, role="drill", **variables):
    return site.run(GUARDED + textwrap.dedent(code), URL=service.url, ROLE=role, **variables)


@pytest.mark.slow
@one_mechanism
@pytest.mark.parametrize("case", CONTACTS)
def test_a_drill_stops_before_it_contacts_a_service(site, service, case):
    assert f"STOPPED {service.address}" in run_guarded(site, service, CONTACTS[case])
    assert not service.requests


@pytest.mark.slow
@pytest.mark.parametrize("site", ["auto-user", "redirect-user"], indirect=True)
def test_the_child_of_an_ordinary_users_drill_reports_its_contact(site, service):
    assert f"STOPPED {service.address}" in run_guarded(site, service, CONTACTS["spawn"])


@pytest.mark.slow
def test_a_program_may_not_post(site, service):
    code = "subprocess.run(['curl', '-sd', '1', URL + '/a.tar'])"
    assert f"STOPPED {service.address}" in run_guarded(site, service, code)
    assert not service.requests


@pytest.mark.slow
@one_mechanism
def test_a_drill_names_the_request_of_its_child(site, service):
    output = run_guarded(site, service, IN_CHILD.format("fork", f"/hooks/{'a1' * 12}/next?key=secret"))
    assert f"request=GET {service.address}/hooks/.../next\n" in output


@pytest.mark.slow
@one_mechanism
@pytest.mark.parametrize(
    ("role", "upload"),
    [
        ("drill", "fsspec.filesystem('https').pipe_file(URL + '/shard', b'1')"),
        ("spare", "hub.create_repo('a/b')"),
    ],
)
def test_libraries_download_over_tls_but_do_not_upload_on_the_same_connection(site, tmp_path, role, upload):
    tls = Authority(tmp_path / "authority", has_key_usage=True).issue("service")
    code = f"""
        import fsspec, huggingface_hub as hub
        from huggingface_hub.utils import _telemetry
        hub.hf_hub_download("a/b", "config.json")
        hub.get_paths_info("a/b", "config.json")
        _telemetry._send_telemetry_in_thread("topic")
        assert fsspec.filesystem("https").cat_file(URL + "/shard") == b"{{}}"
        {upload}
    """
    with mock_service(tls) as service:
        output = run_guarded(site, service, code, role, SSL_CERT_FILE=tls.ca, HF_ENDPOINT=service.url)
    assert "STOPPED 127.0.0.1" in output and "can_wait=False" in output
    assert service.requests[-3:] == [
        "GET /a/b/resolve/main/config.json",
        "POST /api/models/a/b/paths-info/main",
        "GET /shard",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("site", ["auto-user", "redirect"], indirect=True)
def test_a_drill_reads_files_and_reaches_its_own_listeners(site, service):
    code = """
        import http.server
        assert multiprocessing.Manager().list([1])[0] == 1
        PrivatePorts(only_if_taken=False)
        server = http.server.HTTPServer(ADDRESS, http.server.SimpleHTTPRequestHandler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        assert b"Directory" in urllib.request.urlopen(URL).read()
        subprocess.run(["curl", "-sf", f"http://127.0.0.1:{server.server_port}"], check=True)
        own = socket.create_server("\\0" + URL, family=socket.AF_UNIX)
        socket.socket(socket.AF_UNIX).connect("\\0" + URL)
    """
    evidence = """
        from keepstep.transparent.sandbox.network import file_folders, http_request
        request = http_request.HttpRequest("GET", URL.partition("//")[2], "/dog.jpg")
        file_folders.note(request, 200, {"etag": "1"})
    """
    code = textwrap.dedent(evidence) + IN_CHILD.format("spawn", "/cat.jpg?size=2") + textwrap.dedent(code)
    output = run_guarded(site, service, code)
    assert "STOPPED" not in output
    assert service.requests == ["GET /cat.jpg?size=2"]


@pytest.mark.slow
@one_mechanism
def test_a_unix_socket_is_guarded_until_the_warm_up(site, service):
    connect = "socket.socket(socket.AF_UNIX).connect('service')"
    restored = "sandbox.leave(); assert not {'bind', 'connect', 'send'} & vars(socket.socket).keys()"
    with socket.create_server(str(site.cwd / "service"), family=socket.AF_UNIX):
        assert "STOPPED service can_wait=True" in run_guarded(site, service, connect, "spare")
        assert "STOPPED" not in run_guarded(site, service, f"guard.lift(); {connect}; {restored}", "spare")


@pytest.mark.slow
@pytest.mark.parametrize("site", ["auto-user", "redirect-user"], indirect=True)
@pytest.mark.parametrize("package", ["multiprocessing", "multiprocess"])
def test_the_scripts_pools_are_no_services_even_after_their_manager_has_exited(site, service, package):
    code = f"""
        import {package} as processes
        with processes.Manager() as manager, processes.get_context("forkserver").Pool(1) as pool:
            rows = manager.list([1])
            assert pool.apply(len, (rows,)) == 1
        with processes.get_context("fork").Pool(1) as pool:  # a fork reconnects all proxies
            assert pool.apply(abs, (-1,)) == 1
    """
    assert "STOPPED" not in run_guarded(site, service, code)


@pytest.mark.slow
@one_mechanism
def test_the_manager_of_another_program_is_a_service(site, service):
    with multiprocessing.connection.Listener() as listener:
        code = f"from multiprocessing.connection import Client; Client({listener.address!r})"
        assert f"STOPPED {listener.address}" in run_guarded(site, service, code)


@contextlib.contextmanager
def script_that_holds(listener, folder):
    """Yield the listeners of a process that has `listener`, but no other socket of the test."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[listener.fileno()]) as script:
        yield ScriptListeners(script.pid, str(folder))


def test_only_the_listener_of_a_path_decides_who_owns_it(tmp_path):
    peer = SocketAddress(str(tmp_path / "s"))
    with (
        socket.create_server(peer.host, family=socket.AF_UNIX) as listener,
        script_that_holds(listener, tmp_path) as listeners,
        socket.socket(socket.AF_UNIX) as client,
    ):
        client.connect(peer.host)
        with listener.accept()[0]:
            assert not listeners.is_service(peer)


def test_an_address_is_the_scripts_until_another_process_listens_there(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        script_that_holds(listener, tmp_path) as listeners,
    ):
        peer = SocketAddress(*listener.getsockname())
        assert not listeners.is_service(peer)
    assert not listeners.is_service(peer)
    with socket.create_server((peer.host, peer.port)):
        assert listeners.is_service(peer)


def test_a_service_that_is_down_still_counts(tmp_path):
    assert ScriptListeners(os.getpid(), str(tmp_path)).is_service(SocketAddress(str(tmp_path / "absent")))


@pytest.mark.slow
@one_mechanism
def test_an_event_loops_listener_moves_to_its_real_port_once_that_is_free(site):
    site.run("""
        import asyncio, contextlib, socket
        from keepstep.transparent.sandbox.network.ports import PrivatePorts

        async def main():
            with socket.create_server(("127.0.0.1", 0)) as source:
                address = source.getsockname()
                ports = PrivatePorts(only_if_taken=True)
                await asyncio.start_server(lambda reader, writer: writer.write(b"1"), *address)
                ports.claim_real_ports()
                await asyncio.sleep(0.02)
            while any(thread.name == "keepstep-port" for thread in threading.enumerate()):
                await asyncio.sleep(0.01)
            reader, writer = await asyncio.open_connection(*address)
            assert await reader.read(1) == b"1"

        asyncio.run(asyncio.wait_for(main(), 30))
    """)


def test_a_native_listener_whose_port_is_taken_does_not_count_as_a_crash():
    error = RuntimeError(
        "The server socket has failed to listen: EADDRINUSE, message: address already in use"
    )
    assert of_error(error, "during the warm-up").result == "uses_service"


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("wget -q https://bucket.s3.eu-west-1.amazonaws.com/a.zip && unzip a.zip", True),
        ("curl -sL https://huggingface.co/datasets/a/b/resolve/main/0.tar || true", True),
        ("curl https://storage.googleapis.com/bucket/a", True),
        ("wget -q https://host/a.zip && unzip a.zip", False),
        ("curl https://sqs.eu-west-1.amazonaws.com/1/queue?Action=ReceiveMessage", False),
        ("curl https://storage.googleapis.com.example/a.tar", False),
        ("aws s3 cp s3://bucket/a.tar - | tar x", True),
        ("git clone --depth 1 https://host/a", True),
        ("aws s3 cp - s3://bucket/a.tar", False),
        ("aws s3 sync --quiet out s3://bucket/out", False),
        ("gsutil cp gs://bucket/a gs://bucket/b", False),
        ("curl https://host.zip", False),
        ("curl https://host/next?after=a.tar", False),
        ("curl -T a.tar https://s3.amazonaws.com/b/a.tar", False),
        ("curl https://s3.amazonaws.com/b/a.tar\n./notify", False),
        ('curl https://s3.amazonaws.com/b/a.tar -o "$(./notify)"', False),
        ("curl 'https://s3.amazonaws.com/b/a.tar", False),
    ],
)
def test_only_plain_download_commands_run_unwatched(script, expected):
    assert is_download_command(["/bin/sh", "-c", script]) is expected
