"""Reading logs in bounded batches, merged by time and filtered by rank."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import pytest

from keepstep.agent.logs import index, reader
from keepstep.agent.logs.index import LogIndexer
from keepstep.agent.logs.reader import LogLine, Query, read_batch
from keepstep.agent.logs.tails import last_lines
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.core.types import Generation
from keepstep.inputs.redaction import Redactor
from tests.support.disks import tiny_disk


class Scenario:
    """Simulates workers writing logs and an agent indexing them. The clock advances 1 s per poll."""

    def __init__(self, run_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.run_dir = run_dir
        (run_dir / "logs").mkdir(parents=True)
        self.living: dict[int, int] = {}
        self.times = LogIndexer("node-a", LogStorage(run_dir), lambda: list(self.living.items()))
        self.now_ns = 1_800_000_000_000_000_000
        monkeypatch.setattr(time, "time_ns", lambda: self.now_ns)

    def start(self, *workers: int) -> None:
        for worker in workers:
            self.living[worker] = worker
        self.poll()

    def poll(self) -> None:
        self.now_ns += 1_000_000_000
        self.times.poll()

    def write(self, worker: int, text: str, stream: str = "stdout") -> None:
        with (self.run_dir / "logs" / f"worker-{worker}.{stream}").open("a") as file:
            file.write(text)
        self.poll()

    def announce(self, number: int, *ranks: int, fresh: bool = False) -> None:
        self.now_ns += 1_000_000_000
        self.times.announced(Generation(number=number, ranks=ranks, fresh=fresh))

    def end(self, worker: int, how: str) -> None:
        del self.living[worker]
        self.times.ended(worker, how)

    def read(self, **query: object) -> list[str]:
        batch = read_batch(self.run_dir, Query(**query), {})  # type: ignore[arg-type]
        return [line.text for line in batch.lines]


@pytest.fixture
def scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scenario:
    created = Scenario(tmp_path / "run", monkeypatch)
    created.start(0, 1, 2)
    created.write(0, "zero starts\n")
    created.write(1, "one starts\n")
    created.write(2, "spare warms up\n")
    created.announce(0, 0, 1, fresh=True)
    created.write(1, "one at step 1\n")
    created.write(0, "zero at step 1\n")
    created.write(1, "one at step 2", "stderr")
    created.end(1, "SIGKILL")
    created.announce(1, 0, 2)
    created.write(2, "two at step 2\n")
    created.write(0, "zero at step 2\n")
    return created


def test_lines_of_all_workers_are_merged_by_time(scenario: Scenario) -> None:
    lines = read_batch(scenario.run_dir, Query(), {}).lines
    output = [line.text for line in lines if not line.note]
    assert output == [
        "zero starts",
        "one starts",
        "spare warms up",
        "one at step 1",
        "zero at step 1",
        "one at step 2",
        "two at step 2",
        "zero at step 2",
    ]
    assert [line.time_ns for line in lines] == sorted(line.time_ns for line in lines)
    spare = next(line for line in lines if line.text == "spare warms up")
    assert (spare.worker, spare.rank, spare.node) == (2, None, "node-a")


def test_rank_log_continues_with_the_replacement_and_notes_the_change(scenario: Scenario) -> None:
    assert scenario.read(rank=1) == [
        "one starts",
        "worker 1 on node-a runs rank 1 from generation 0",
        "one at step 1",
        "one at step 2",
        "worker 1 on node-a ended: SIGKILL",
        "worker 2 on node-a runs rank 1 from generation 1",
        "two at step 2",
    ]


def test_since_omits_older_lines(scenario: Scenario) -> None:
    lines = read_batch(scenario.run_dir, Query(), {}).lines
    since_ns = next(line.time_ns for line in lines if line.text == "one at step 2")
    assert scenario.read(since_ns=since_ns)[0] == "one at step 2"
    assert scenario.read(since_ns=scenario.now_ns + 10**9) == []


def test_following_returns_each_complete_line_once(scenario: Scenario) -> None:
    batch = read_batch(scenario.run_dir, Query(whole=True), {})
    assert read_batch(scenario.run_dir, Query(whole=True), batch.cursors).lines == []
    scenario.write(0, "half")
    batch = read_batch(scenario.run_dir, Query(whole=True), batch.cursors)
    assert batch.lines == []
    scenario.write(0, " and half\n")
    batch = read_batch(scenario.run_dir, Query(whole=True), batch.cursors)
    assert [line.text for line in batch.lines] == ["half and half"]
    assert read_batch(scenario.run_dir, Query(whole=True), batch.cursors).lines == []


def test_following_a_rank_reports_each_change_once(scenario: Scenario) -> None:
    batch = read_batch(scenario.run_dir, Query(rank=1, whole=True), {})
    scenario.end(2, "exit code 1")
    scenario.start(3)
    scenario.announce(2, 0, 3)
    scenario.write(3, "three at step 3\n")
    batch = read_batch(scenario.run_dir, Query(rank=1, whole=True), batch.cursors)
    assert [line.text for line in batch.lines] == [
        "worker 2 on node-a ended: exit code 1",
        "worker 3 on node-a runs rank 1 from generation 2",
        "three at step 3",
    ]
    assert read_batch(scenario.run_dir, Query(rank=1, whole=True), batch.cursors).lines == []


def test_batches_are_bounded_and_lose_no_lines(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_BATCH_LINES", 3)
    whole: list[str] = []
    cursors: dict[str, int] = {}
    for _ in range(20):
        batch = read_batch(scenario.run_dir, Query(), cursors)
        assert len(batch.lines) <= 3
        whole += [line.text for line in batch.lines]
        cursors = batch.cursors
        if not batch.more:
            break
    monkeypatch.undo()
    assert whole == scenario.read()


def test_log_without_index_files_is_readable(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "worker-4.stdout").write_bytes(b"an old run\n\xff no text\n")
    lines = read_batch(tmp_path, Query(), {}).lines
    assert [line.text for line in lines] == ["an old run", "\\xff no text"]


def test_restarted_agent_continues_the_index(scenario: Scenario) -> None:
    again = LogIndexer("node-a", LogStorage(scenario.run_dir), lambda: list(scenario.living.items()))
    before = [line.text for line in read_batch(scenario.run_dir, Query(), {}).lines]
    scenario.now_ns += 10**9
    again.poll()
    assert [line.text for line in read_batch(scenario.run_dir, Query(), {}).lines] == before


def test_output_during_agent_downtime_gets_the_restart_time(scenario: Scenario) -> None:
    again = LogIndexer("node-a", LogStorage(scenario.run_dir), lambda: list(scenario.living.items()))
    with (scenario.run_dir / "logs" / "worker-0.stdout").open("a") as file:
        file.write("agent is down\n")
    scenario.now_ns += 10**9
    again.poll()
    returned_ns = scenario.now_ns
    scenario.times = again
    scenario.write(0, "agent is back\n")
    assert scenario.read(since_ns=returned_ns) == ["agent is down", "agent is back"]


def test_full_disk_delays_index_writes_without_corrupting_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tiny_disk(tmp_path / "tiny", "64k") as place:
        scenario = Scenario(place / "run", monkeypatch)
        scenario.start(0)
        roles = index.roles_path(scenario.run_dir, 0)
        for number in range(
            170
        ):  # leaves room in the index's disk block for two of the next entry's three words
            scenario.write(0, f"{number}\n")
            if roles.stat().st_size < 4096 - 130:
                scenario.announce(number, 0)
        with contextlib.suppress(OSError), (place / "full").open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        scenario.announce(200, 1, 0)
        scenario.write(0, "while it is full\n")
        (place / "full").unlink()
        scenario.poll()
        for number in range(5):
            scenario.write(0, f"later {number}\n")
        notes = ["worker 0 on node-a runs rank 1 from generation 200"]
        later = [f"later {number}" for number in range(5)]
        assert scenario.read(rank=1) == [*notes, "while it is full", *later]
        for number in range(5):
            assert scenario.read(since_ns=scenario.now_ns - number * 10**9) == later[-1 - number :]
        assert scenario.read(since_ns=1)[0] == "0"


def test_truncated_index_entries_from_earlier_versions_are_tolerated(scenario: Scenario) -> None:
    times = index.times_path(scenario.run_dir, 0, "stdout")
    for torn in (16, 8, 16):
        with times.open("ab") as file:
            file.write(times.read_bytes()[:torn])
        for number in range(3):
            scenario.write(0, f"behind {torn} bytes, {number}\n")
    with index.roles_path(scenario.run_dir, 0).open("a") as file:
        file.write('{"time_ns": 1800000000000000000, "event": "pl')
    scenario.announce(2, 2, 0)
    scenario.write(0, "as rank 1\n")
    lines = [line for line in read_batch(scenario.run_dir, Query(), {}).lines if not line.note]
    assert len({line.time_ns for line in lines}) == len(lines) == 18, "each line has a distinct timestamp"
    for line in lines:
        assert scenario.read(since_ns=line.time_ns)[0] == line.text
    assert scenario.read(rank=1)[-1] == "as rank 1"


def test_last_lines_are_bounded_complete_and_redacted(scenario: Scenario) -> None:
    scenario.start(3, 4, 5)
    for worker in (3, 4, 5):
        scenario.write(worker, f"without a rank: {worker}\n", "stderr")
    scenario.end(4, "exit code 0")
    scenario.end(5, "exit code 1")
    scenario.write(0, "".join(f"line {number}\n" for number in range(500)))
    scenario.write(0, "".join(f"\rbar {number:>6}" for number in range(5000)), "stderr")
    scenario.write(2, "first" * 10_000 + "\nthe key is hunter2-hunter2\n")
    lines = last_lines(scenario.run_dir, "node-a", Redactor("hunter2-hunter2"))
    assert lines == sorted(lines, key=lambda line: line.time_ns)
    reported = [line.text for line in lines]
    assert [text for text in reported if text.startswith("line ")] == [f"line {n}" for n in range(300, 500)]
    assert [text for text in reported if text.startswith("bar ")] == ["bar   4999"]
    assert "the key is ***" in reported and not any("first" in text for text in reported)
    assert [text for text in reported if "without a rank" in text] == ["without a rank: 5"]
    assert (
        "worker 1 on node-a ended: SIGKILL" in reported
        and "worker 2 on node-a runs rank 1 from generation 1" in reported
    )
    assert last_lines(scenario.run_dir, "node-b", Redactor()) == []


def test_line_round_trips_through_a_list() -> None:
    line = LogLine(5, 1, "stderr", "text", 2, 3, "n", False)
    assert LogLine.from_list(line.to_list()) == line
    with pytest.raises((ValueError, TypeError)):
        LogLine.from_list(["x"])


def test_log_that_is_briefly_unreadable_keeps_its_times(scenario: Scenario) -> None:
    before = read_batch(scenario.run_dir, Query(), {}).lines
    log = scenario.run_dir / "logs/worker-0.stdout"
    away = log.rename(scenario.run_dir / "away")
    scenario.poll()
    away.rename(log)
    scenario.poll()
    assert read_batch(scenario.run_dir, Query(), {}).lines == before


@pytest.mark.slow
def test_index_entries_share_their_requests(file_server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "WRITE_INTERVAL_S", 3600)
    client = file_server.mount("client", cache_s=3600)
    scenario = Scenario(client.path, monkeypatch)
    (client.path / "logs/worker-0.stderr").touch()
    scenario.start(0)
    scenario.write(0, "first\n")
    with (client.path / "logs/worker-0.stdout").open("ab", buffering=0) as log:
        client.requests()
        for _ in range(10):
            log.write(b"line\n")
            scenario.now_ns += 1
            scenario.times.poll(may_defer=True)
        scenario.poll()
        requests = client.requests()
    assert (requests["open"], requests["write"]) == (1, 10 + 1)
    assert len({line.time_ns for line in read_batch(client.path, Query(), {}).lines}) == 11
