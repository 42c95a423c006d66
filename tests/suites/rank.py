"""The training script of the jobs. It runs the tests that jobs.py orders, and keeps nothing of them between steps."""

from __future__ import annotations

import _socket
import faulthandler
import gc
import itertools
import json
import os
import signal
import sys
import time
import unittest
from typing import Any

import torch
import torch.distributed as dist

from tests.suites import sources

PLAN = json.loads(sys.argv.pop())
DAY_NS = 86_400 * 10**9


def ask(**message: Any) -> Any:
    """Send a message to the driver, and return its answer.

    A sandbox would drop the writes to a file, and guards `socket.socket`, but not its base class.
    """
    connection = _socket.socket(_socket.AF_UNIX)
    try:
        connection.settimeout(None)
        connection.connect(PLAN["address"])
        connection.sendall(json.dumps({**message, "pid": os.getpid()}).encode() + b"\n")
        return json.loads(b"".join(iter(lambda: connection.recv(1 << 16), b"")))
    finally:
        connection.close()


def patches_in_force() -> str:
    """Return which of Keepstep's patches a test would meet now."""
    if "KEEPSTEP_WORKER" not in os.environ:
        return "none"
    from keepstep.transparent import sandbox, unprotected
    from keepstep.transparent.journal import interception

    if sandbox.active():
        return "sandbox"
    if unprotected.remove_hooks.cache_info().currsize:
        return "none"
    if (journal := interception.installed()) is None:
        return "setup"
    return "journal" if journal.is_journaled() else "none"


def shift_clocks() -> None:
    """Give this rank the clocks of another node, so that its replacement must patch its own."""
    from keepstep.transparent.process import clocks

    now = clocks.read()
    clocks.continue_from(now._replace(monotonic_ns=now.monotonic_ns + DAY_NS))


class Reporter(unittest.TestResult):
    """Sends each test's start and result to the driver."""

    def __init__(self, cases: dict[str, unittest.TestCase]) -> None:
        super().__init__()
        self._pid = os.getpid()
        self._names = {id(case): name for name, case in cases.items()}

    def startTest(self, test: unittest.TestCase) -> None:  # noqa: N802
        self.take_errors()
        self.skipped.clear()
        ask(kind="began", test=self._names[id(test)])

    def stopTest(self, test: unittest.TestCase) -> None:  # noqa: N802
        text = self.take_errors()
        if os.getpid() != self._pid:  # a child that the test has forked must not run the next one
            os._exit(1)
        outcome = "failed" if text else "skipped" if self.skipped else "passed"
        text = text or "".join(reason for _, reason in self.skipped)
        ask(kind="ended", test=self._names[id(test)], outcome=outcome, text=text)

    def take_errors(self) -> str:
        """Return the latest errors. They go to the log too, because those of fixtures belong to no test."""
        text = "".join(text for _, text in (self.errors + self.failures)[:2])
        print(text, end="", file=sys.__stderr__)
        self.errors.clear()
        self.failures.clear()
        return text


def run_tests(source: str, names: list[str]) -> None:
    print(f"{time.strftime('%T')} {len(names)} tests from {names[0]} on", file=sys.stderr, flush=True)
    cases = sources.load(source)
    reporter = Reporter(cases)
    with sources.surroundings(source):
        unittest.TestSuite(cases[name] for name in names if name in cases).run(reporter)
    reporter.take_errors()


def follow_orders(role: str) -> bool:
    """Return True when the driver orders a step, and False at the end."""
    while True:
        order = ask(kind="ready", role=role, patches=patches_in_force())
        match order["action"]:
            case "list":
                ask(
                    kind="listed", tests=[name for source in PLAN["sources"] for name in sources.load(source)]
                )
            case "run":
                run_tests(order["source"], order["tests"])
            case "renew_group":
                if order["always"] and dist.is_initialized():
                    dist.destroy_process_group()
                if not dist.is_initialized():
                    dist.init_process_group(
                        PLAN["backend"], order["store"], rank=int(role), world_size=PLAN["ranks"]
                    )
            case "shift_clocks":
                shift_clocks()
            case "write":
                os.mkdir("journaled")  # fails in a replacement that does not replay the journal
            case action:
                return action == "step"


def import_sources() -> None:
    for source in PLAN["sources"]:
        sources.load(source)
    gc.freeze()  # many tests collect garbage, which is slow with PyTorch loaded


def main() -> None:
    faulthandler.register(signal.SIGRTMAX)
    os.environ.pop("TEST_PREFORK_SOCKET", None)  # the tests' subprocesses must be real ones
    if PLAN["in_spare"] and patches_in_force() == "sandbox":
        import_sources()
        follow_orders("spare")
    rank = int(os.environ["RANK"])
    device = f"cuda:{rank}" if PLAN["backend"] == "nccl" else "cpu"
    if device != "cpu":
        torch.cuda.set_device(device)
    dist.init_process_group(PLAN["backend"])
    if str(rank) in PLAN["runners"]:
        import_sources()
    weight = torch.nn.Parameter(torch.ones(4, device=device))
    optimizer = torch.optim.SGD([weight], lr=0.01, momentum=0.9)
    for step in itertools.count():
        if step >= PLAN["first_step"] and not follow_orders(str(rank)):
            break
        (weight * (rank + 1)).sum().backward()
        dist.all_reduce(weight.grad)
        optimizer.step()
        optimizer.zero_grad()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
