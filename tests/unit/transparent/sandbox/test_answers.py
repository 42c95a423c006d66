"""Recording the answers to HTTP requests and replaying them, with real clients and a mock service."""

from __future__ import annotations

import gzip
import http.client
import itertools
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from keepstep.transparent import notices
from keepstep.transparent.sandbox.network import answers, downloads, file_folders, http_client
from keepstep.transparent.sandbox.network.answers import AnswerLog, adopt_folders, with_folders
from keepstep.transparent.sandbox.network.http_request import HttpRequest
from tests.support.certificates import Authority
from tests.support.mock_service import mock_service

LIMIT_BYTES = 64 << 10
IS_SERVICE = http_client._is_service


class Processes:
    """Plays the processes of one rank in turn. `pages` is the journal as it was last stored."""

    def __init__(self, monkeypatch):
        self._monkeypatch = monkeypatch
        self.pages = []
        self.saves = 0
        self.inexact = []
        self.unverified = []
        self._start().start_recording()

    def _start(self):
        self.log = AnswerLog()
        self._monkeypatch.setattr(http_client, "answer_log", self.log)
        self._monkeypatch.setattr(file_folders, "_has_only_files", {})
        self._monkeypatch.setattr(file_folders, "_validators", {})
        return self.log

    def _save(self, pages, durable):
        self.pages = list(pages)
        self.saves += 1

    def commit(self, *, ends_setup=False):
        self.log.end_segment()
        if ends_setup:
            self.log.extend_route()
        self.pages = []
        self.log.begin_segment(self._save)

    def warm_up(self, *, has_record=True):
        self._route = self.log.route
        first = self.log.first_answers()
        self._start().begin_warm_up(lambda: first)
        if has_record:
            self.log.load_route(self._route)

    def restore(self):
        found = self.log.end_warm_up()
        self.inexact += found.inexact
        self.unverified += found.unverified
        self.log.resume(self._route, self.pages, self.inexact.append, self.unverified.append)
        self.log.begin_segment(self._save)

    def replace(self):
        self.warm_up()
        self.restore()

    @property
    def reports(self):
        return self.inexact + self.unverified


@pytest.fixture
def service():
    with mock_service() as running:
        running.add_queue("/next")
        yield running


@pytest.fixture
def setup(monkeypatch, tmp_path):
    """Return a rank in its setup."""
    http_client.install()
    monkeypatch.setenv("KEEPSTEP_PAGE", str(tmp_path / "worker-1"))
    monkeypatch.setattr(http_client, "_is_service", lambda peer: True)  # the mock is in this process
    monkeypatch.setattr(answers, "MAX_ANSWER_BYTES", LIMIT_BYTES)
    monkeypatch.setattr(notices, "_notices", [])
    return Processes(monkeypatch)


@pytest.fixture
def rank(setup):
    """Return a rank in its second step."""
    setup.commit(ends_setup=True)
    return setup


def ask(service, path="/next", data=None):
    with urllib.request.urlopen(service.url + path, data) as response:
        return response.read().strip()


def read_into(url):
    buffer = bytearray(1)
    with urllib.request.urlopen(url) as response:
        response.readinto(buffer)
    return bytes(buffer)


CLIENTS = {
    "urllib": lambda url: urllib.request.urlopen(url, b"a").read(),
    "lines": lambda url: b"".join(urllib.request.urlopen(url)),
    "readinto": read_into,
    "requests": lambda url: requests.post(url, json=[1], timeout=30).content,
    "streams": lambda url: next(requests.put(url, b"a", stream=True, timeout=30).iter_lines()),
}


@pytest.mark.parametrize("headers", [{}, {"Transfer-Encoding": "chunked"}, {"Connection": "close"}])
@pytest.mark.parametrize("client", CLIENTS)
def test_a_repeated_step_gets_the_lost_ranks_answers_and_then_new_ones(rank, service, client, headers):
    service.add_queue("/next", headers)
    url = f"{service.url}/next"
    assert [CLIENTS[client](url) for _ in range(2)] == [b"1", b"2"]
    rank.replace()
    assert [CLIENTS[client](url) for _ in range(3)] == [b"1", b"2", b"3"]
    rank.replace()
    assert [CLIENTS[client](url) for _ in range(3)] == [b"1", b"2", b"3"]
    rank.commit()
    assert CLIENTS[client](url) == b"4"
    assert len(service.requests) == 4 and not rank.reports


def test_a_session_over_tls_mixes_recorded_and_real_answers(rank, tmp_path):
    tls = Authority(tmp_path / "authority", has_key_usage=True).issue("service")
    with mock_service(tls) as service, requests.Session() as session:
        service.add_queue("/next", {"X-Lease": "7"})
        session.get(f"{service.url}/next", verify=tls.ca)
        rank.replace()
        responses = [session.get(f"{service.url}/next", verify=tls.ca) for _ in range(2)]
    assert [(found.text, found.headers["X-Lease"]) for found in responses] == [("1", "7"), ("2", "7")]


def test_tasks_get_their_own_answers_in_any_order(rank, service):
    def judge(prompts):
        with ThreadPoolExecutor(4) as pool:
            return dict(zip(prompts, pool.map(lambda data: ask(service, data=data), prompts), strict=True))

    prompts = [b"%d" % number for number in range(8)]
    rewards = judge(prompts)
    rank.replace()
    assert judge(prompts[::-1]) == rewards
    assert len(service.requests) == 8


@pytest.mark.parametrize("has_record", [True, False])
def test_a_warm_up_sends_nothing_even_if_it_differs_or_runs_longer(setup, service, has_record):
    assert [ask(service, data=b"pid 1") for _ in range(2)] == [b"1", b"2"]
    setup.commit(ends_setup=True)
    setup.warm_up(has_record=has_record)
    assert [ask(service, data=b"pid 2") for _ in range(3)] == [b"1", b"2", b"2"]
    setup.restore()
    assert len(service.requests) == 2 and not setup.reports


def test_a_restore_reads_real_data(setup, service):
    ask(service)
    setup.commit(ends_setup=True)
    setup.warm_up()
    setup.log.end_warm_up()
    assert ask(service) == b"2"


def test_a_drill_gets_each_answer_of_its_steps_once(rank, service):
    ask(service)
    rank.commit()
    page = rank.log.ended_page()
    rank.warm_up()
    rank.log.end_warm_up()
    rank.log.begin_drilled_steps(page)
    assert [ask(service), ask(service)] == [b"1", b"2"]  # a drill's guard would stop the second


def test_other_rollouts_do_not_get_the_old_rewards(rank, service):
    assert [ask(service, data=b"old") for _ in range(2)] == [b"1", b"2"]
    rank.replace()
    assert [ask(service, data=b"new") for _ in range(2)] == [b"3", b"4"]
    assert not rank.inexact and "had other contents" in rank.unverified[0]


def test_a_request_that_differs_only_between_processes_is_answered(setup, service):
    ask(service, data=b"pid 1")
    setup.commit(ends_setup=True)
    ask(service, data=b"pid 1")
    setup.warm_up()
    ask(service, data=b"pid 2")
    setup.restore()
    assert ask(service, data=b"pid 2") == b"2"
    assert not setup.reports


def test_metrics_with_a_timestamp_are_sent_again_without_a_report(rank, service):
    ask(service, "/metrics", b"at 1")
    rank.replace()
    ask(service, "/metrics", b"at 2")
    assert len(service.requests) == 2 and not rank.reports


def test_an_answer_that_the_script_does_not_read_counts(rank, service):
    urllib.request.urlopen(f"{service.url}/metrics", b"1")
    rank.replace()
    assert urllib.request.urlopen(f"{service.url}/metrics", b"1").status == 200
    assert len(service.requests) == 1 and not rank.reports


def test_a_request_without_an_answer_is_sent_again_and_unverified(rank, service):
    connection = http.client.HTTPConnection(service.address)
    connection.request("POST", "/metrics")
    connection.close()
    rank.replace()
    ask(service, "/metrics", b"")
    assert not rank.inexact and "had no answer to POST" in rank.unverified.pop()
    rank.replace()
    service.requests.clear()
    ask(service, "/metrics", b"")
    assert not rank.reports


def test_a_request_that_has_failed_leaves_no_trace(rank, service):
    is_over = threading.Event()
    service.routes["/next"] = lambda: (is_over.wait(30), (200, {}, b""))[1]
    with pytest.raises(requests.Timeout):
        requests.get(f"{service.url}/next", timeout=0.01)
    is_over.set()
    service.add_queue("/next")
    rank.replace()
    assert ask(service) == b"1" and not rank.reports


@pytest.mark.parametrize("is_in_setup", [True, False])
@pytest.mark.parametrize("is_equal", [True, False])
def test_an_answer_beyond_the_limit_is_inexact_only_if_it_differs(setup, service, is_in_setup, is_equal):
    service.add_queue("/next", padding_bytes=LIMIT_BYTES)
    if not is_in_setup:
        setup.commit(ends_setup=True)
    ask(service)
    if is_equal:
        service.add_queue("/next", padding_bytes=LIMIT_BYTES)
    if is_in_setup:
        setup.commit(ends_setup=True)
        setup.warm_up()
        ask(service)
        setup.restore()
    else:
        setup.replace()
        ask(service)
    assert len(service.requests) == 2 and not setup.unverified
    assert [f"GET {service.address}/next" in reason for reason in setup.inexact] == [True] * (not is_equal)
    assert service.address in notices._notices[0]


def test_requests_beyond_the_limit_are_unverified(rank, service, monkeypatch):
    monkeypatch.setattr(answers, "MAX_EXCHANGES", 2)
    for _ in range(4):
        ask(service)
    rank.replace()
    assert [ask(service) for _ in range(3)] == [b"1", b"2", b"5"]
    assert "the rank had more than" in rank.unverified[0] and not rank.inexact


@pytest.mark.parametrize(
    ("headers", "body"),
    [
        ({}, b'{"access_token": "hunter22"}'),
        ({"Content-Encoding": "gzip"}, gzip.compress(b'{"password": "hunter22"}')),
        ({}, b"https://bucket/a?X-Amz-Signature=hunter22"),
        ({"Set-Cookie": "sessionid=hunter22"}, b""),
    ],
    ids=["token", "compressed", "signed-url", "cookie"],
)
def test_a_warm_up_gets_its_own_credential(setup, service, headers, body):
    service.routes["/login"] = lambda: (200, headers, body)
    ask(service, "/login")
    setup.commit(ends_setup=True)
    setup.commit()
    assert b"hunter22" not in setup.log.route
    service.routes["/login"] = lambda: (200, {}, b"new")
    setup.warm_up()
    assert ask(service, "/login") == b"new"
    setup.restore()
    assert not setup.inexact and "credential" in setup.unverified[0]


def test_work_that_looks_like_a_credential_is_replayed(setup, service):
    service.routes["/next"] = lambda: (200, {}, b'{"token": "lease"}')
    ask(service)
    setup.commit(ends_setup=True)
    ask(service)
    setup.commit()
    setup.warm_up()
    ask(service)
    assert len(service.requests) == 2


def test_a_warm_up_does_not_wait_for_a_server_as_the_rank_did(setup, service):
    statuses = iter([503, 503, 200])
    service.routes["/health"] = lambda: (next(statuses), {}, b"")
    while not requests.get(f"{service.url}/health", timeout=30).ok:
        pass
    setup.commit(ends_setup=True)
    setup.warm_up()
    assert requests.get(f"{service.url}/health", timeout=30).ok


def test_a_stream_of_files_is_not_stored(rank, service):
    ask(service, "/files/0.jpg")
    rank.commit()
    rank.saves = 0
    for number in range(5):
        ask(service, f"/files/{number}.jpg")
    assert rank.saves == 0
    rank.replace()
    ask(service, "/files/0.jpg")
    assert not rank.reports


def test_a_queue_with_etags_is_still_recorded(setup, service):
    numbers = itertools.count(1)
    service.routes["/next"] = lambda: (200, {"ETag": (tag := str(next(numbers)))}, tag.encode())
    ask(service)
    setup.commit(ends_setup=True)
    ask(service)
    setup.warm_up()
    assert ask(service) == b"1"
    setup.restore()
    assert ask(service) == b"2"
    assert not file_folders.serves_files(HttpRequest("GET", service.address, "/next"))


@pytest.mark.parametrize(
    ("headers", "is_file"),
    [
        ({"ETag": '"1"'}, True),
        ({"Last-Modified": "Monday", "Date": "Tuesday"}, True),
        ({}, False),
        ({"ETag": 'W/"1"'}, False),
        ({"ETag": '"1"', "Cache-Control": "no-store"}, False),
        ({"Last-Modified": "Tuesday", "Date": "Tuesday"}, False),
    ],
)
def test_only_a_strong_validator_shows_a_file(rank, service, tmp_path, monkeypatch, headers, is_file):
    def is_download(method, path):
        return downloads.is_download_request(HttpRequest(method, service.address, path), set())

    service.add_queue("/data/a.npy", headers)
    ask(service, "/data/a.npy")
    sent = with_folders(b"page")
    (tmp_path / "other").mkdir()
    monkeypatch.setenv("KEEPSTEP_PAGE", str(tmp_path / "other/worker-2"))
    assert not is_download("GET", "/data/b.npy")
    assert adopt_folders(sent) == b"page"
    assert is_download("GET", "/data/b.npy") is is_file
    assert not is_download("POST", "/data/a.npy") and not is_download("GET", "/queue/a.npy")


def test_a_response_that_stays_open_shows_its_socket_to_the_snapshot(rank, service):
    with urllib.request.urlopen(f"{service.url}/next") as response:
        rank.commit()
        assert type(response.fp).__module__ == "_io"
        assert response.read() == b"1"
    assert not rank.log.ended_page()


def test_the_scripts_own_server_gets_its_requests_again(rank, service, monkeypatch):
    monkeypatch.setattr(http_client, "_is_service", IS_SERVICE)
    ask(service)
    rank.replace()
    assert ask(service) == b"2" and not rank.reports


@pytest.mark.parametrize("role", [downloads.CallerRole.DECLARED, downloads.CallerRole.DOWNLOADER])
def test_trackers_and_stores_are_left_alone(rank, service, monkeypatch, role):
    monkeypatch.setitem(downloads.ROLES, f"{__name__}.ask", role)
    ask(service, data=b"")
    assert rank.saves == 0


def test_a_background_thread_is_left_alone(rank, service):
    thread = threading.Thread(target=ask, args=(service,), daemon=True)
    thread.start()
    thread.join()
    assert len(service.requests) == 1 and rank.saves == 0
