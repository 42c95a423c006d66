"""The driver of the installed suites notices differences and missing tests, and confines their traffic."""

import os
import subprocess
import sys

import pytest

from tests.suites.catalog import SUITES, AcceptedDifference, Place, Suite
from tests.suites.comparison import Outcome, Result, differences, outdated, shortfalls
from tests.support.lanes import ROOT

ACCEPTED = [AcceptedDifference(":known$", (Place.STEPS,), "it is harmless")]


@pytest.mark.parametrize("outcome", [Outcome.FAILED, Outcome.SKIPPED, Outcome.NOT_RUN])
def test_anything_but_a_pass_is_a_difference_unless_accepted_in_that_place(outcome):
    results = {"a:known": Result(outcome), "a:new": Result(outcome), "a:good": Result(Outcome.PASSED)}
    assert [text.split()[0] for text in differences(Place.STEPS, results, ACCEPTED)] == ["a:new"]
    assert [text.split()[0] for text in differences(Place.SETUP, results, ACCEPTED)] == ["a:known", "a:new"]


def test_accepted_difference_that_has_gone_must_be_removed():
    assert not outdated(Place.STEPS, {"a:known": Result(Outcome.FAILED)}, ACCEPTED)
    (problem,) = outdated(Place.STEPS, {"a:known": Result(Outcome.PASSED)}, ACCEPTED)
    assert "remove it" in problem


def test_each_source_needs_its_minimum_of_passes():
    results = {"a:1": Result(Outcome.PASSED), "b:1": Result(Outcome.PASSED), "b:2": Result(Outcome.SKIPPED)}
    assert shortfalls(Suite({"a": 1, "b": 2, "c": 1}), results) == [
        "only 1 tests of b have passed, and at least 2 must",
        "only 0 tests of c have passed, and at least 1 must",
    ]


def test_only_listed_kinds_of_sockets_are_tested():
    assert SUITES["cpython"].includes("test.test_socket:BasicTCPTest.testRecv")
    assert not SUITES["cpython"].includes("test.test_socket:ThreadedVSOCKSocketStreamTest.testStream")


@pytest.mark.skipif(os.getuid() != 0, reason="needs root")
def test_suites_have_only_a_loopback():
    script = """if True:
        import os, socket
        from tests.suites.isolation import leave_network
        leave_network()
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
            print(open("/proc/self/net/route").readlines()[1:], os.readlink("/proc/self/ns/net"))
    """
    routes, namespace = subprocess.check_output(
        [sys.executable, "-c", script], cwd=ROOT, text=True, timeout=60
    ).split()
    assert routes == "[]"
    assert namespace != os.readlink("/proc/self/ns/net")
