"""Reading logs in bounded batches, merged by time and filtered by rank."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import pytest

from keepstep.agent.diagnostics.redact import Redactor
from keepstep.agent.logs import index, reader
from keepstep.agent.logs.index import LogTimes
from keepstep.agent.logs.reader import Line, Query, read_batch
from keepstep.agent.logs.tails import last_lines
from keepstep.core.types import Generation
from tests.support.disks import tiny_disk


class Story:
    """Simulates workers writing logs and an agent indexing them. The clock advances 1 s per poll."""

    def __init__(self, run_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.run_dir = run_dir
        (run_dir / "logs").mkdir(parents=True)
        self.living: dict[int, int] = {}
        self.times = LogTimes("node-a", run_dir, lambda: list(self.living.items()))
        self.now_ns = 1_800_000_000_000_000_000
        monkeypatch.setattr(time, "time_ns", lambda: self.now_ns)

    def start(self, *workers: int) -> None:
        for worker in workers:
            self.living[worker] = worker
        self.turn()

    def turn(self) -> None:
        self.now_ns += 1_000_000_000
        self.times.turn()

    def write(self, worker: int, text: str, stream: str = "stdout") -> None:
        with (self.run_dir / "logs" / f"worker-{worker}.{stream}").open("a") as file:
            file.write(text)
        self.turn()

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
def story(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Story:
    made = Story(tmp_path / "run", monkeypatch)
    made.start(0, 1, 2)
    made.write(0, "zero starts\n")
    made.write(1, "one starts\n")
    made.write(2, "spare rehearses\n")
    made.announce(0, 0, 1, fresh=True)
    made.write(1, "one at step 1\n")
    made.write(0, "zero at step 1\n")
    made.write(1, "one at step 2", "stderr")
    made.end(1, "SIGKILL")
    made.announce(1, 0, 2)
    made.write(2, "two at step 2\n")
    made.write(0, "zero at step 2\n")
    return made


def test_lines_of_all_workers_are_merged_by_time(story: Story) -> None:
    lines = read_batch(story.run_dir, Query(), {}).lines
    output = [line.text for line in lines if not line.note]
    assert output == [
        "zero starts",
        "one starts",
        "spare rehearses",
        "one at step 1",
        "zero at step 1",
        "one at step 2",
        "two at step 2",
        "zero at step 2",
    ]
    assert [line.time_ns for line in lines] == sorted(line.time_ns for line in lines)
    spare = next(line for line in lines if line.text == "spare rehearses")
    assert (spare.worker, spare.rank, spare.node) == (2, None, "node-a")


def test_rank_log_continues_with_the_replacement_and_notes_the_change(story: Story) -> None:
    assert story.read(rank=1) == [
        "one starts",
        "worker 1 on node-a runs rank 1 from generation 0",
        "one at step 1",
        "one at step 2",
        "worker 1 on node-a ended: SIGKILL",
        "worker 2 on node-a runs rank 1 from generation 1",
        "two at step 2",
    ]


def test_since_omits_older_lines(story: Story) -> None:
    lines = read_batch(story.run_dir, Query(), {}).lines
    since_ns = next(line.time_ns for line in lines if line.text == "one at step 2")
    assert story.read(since_ns=since_ns)[0] == "one at step 2"
    assert story.read(since_ns=story.now_ns + 10**9) == []


def test_following_returns_each_complete_line_once(story: Story) -> None:
    batch = read_batch(story.run_dir, Query(whole=True), {})
    assert read_batch(story.run_dir, Query(whole=True), batch.cursors).lines == []
    story.write(0, "half")
    batch = read_batch(story.run_dir, Query(whole=True), batch.cursors)
    assert batch.lines == []
    story.write(0, " and half\n")
    batch = read_batch(story.run_dir, Query(whole=True), batch.cursors)
    assert [line.text for line in batch.lines] == ["half and half"]
    assert read_batch(story.run_dir, Query(whole=True), batch.cursors).lines == []


def test_following_a_rank_reports_each_change_once(story: Story) -> None:
    batch = read_batch(story.run_dir, Query(rank=1, whole=True), {})
    story.end(2, "exit code 1")
    story.start(3)
    story.announce(2, 0, 3)
    story.write(3, "three at step 3\n")
    batch = read_batch(story.run_dir, Query(rank=1, whole=True), batch.cursors)
    assert [line.text for line in batch.lines] == [
        "worker 2 on node-a ended: exit code 1",
        "worker 3 on node-a runs rank 1 from generation 2",
        "three at step 3",
    ]
    assert read_batch(story.run_dir, Query(rank=1, whole=True), batch.cursors).lines == []


def test_batches_are_bounded_and_lose_no_lines(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_BATCH_LINES", 3)
    whole: list[str] = []
    cursors: dict[str, int] = {}
    for _ in range(20):
        batch = read_batch(story.run_dir, Query(), cursors)
        assert len(batch.lines) <= 3
        whole += [line.text for line in batch.lines]
        cursors = batch.cursors
        if not batch.more:
            break
    monkeypatch.undo()
    assert whole == story.read()


def test_log_without_index_files_is_readable(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "worker-4.stdout").write_bytes(b"an old run\n\xff no text\n")
    lines = read_batch(tmp_path, Query(), {}).lines
    assert [line.text for line in lines] == ["an old run", "\\xff no text"]


def test_restarted_agent_continues_the_index(story: Story) -> None:
    again = LogTimes("node-a", story.run_dir, lambda: list(story.living.items()))
    before = [line.text for line in read_batch(story.run_dir, Query(), {}).lines]
    story.now_ns += 10**9
    again.turn()
    assert [line.text for line in read_batch(story.run_dir, Query(), {}).lines] == before


def test_output_during_agent_downtime_gets_the_restart_time(story: Story) -> None:
    again = LogTimes("node-a", story.run_dir, lambda: list(story.living.items()))
    with (story.run_dir / "logs" / "worker-0.stdout").open("a") as file:
        file.write("nobody looks\n")
    story.now_ns += 10**9
    again.turn()
    returned_ns = story.now_ns
    story.times = again
    story.write(0, "goes on\n")
    assert story.read(since_ns=returned_ns) == ["nobody looks", "goes on"]


def test_full_disk_delays_index_writes_without_corrupting_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tiny_disk(tmp_path / "tiny", "64k") as place:
        story = Story(place / "run", monkeypatch)
        story.start(0)
        roles = index.roles_path(story.run_dir, 0)
        for number in range(
            170
        ):  # leaves room in the index's disk block for two of the next entry's three words
            story.write(0, f"{number}\n")
            if roles.stat().st_size < 4096 - 130:
                story.announce(number, 0)
        with contextlib.suppress(OSError), (place / "full").open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        story.announce(200, 1, 0)
        story.write(0, "while it is full\n")
        (place / "full").unlink()
        story.turn()
        for number in range(5):
            story.write(0, f"later {number}\n")
        notes = ["worker 0 on node-a runs rank 1 from generation 200"]
        later = [f"later {number}" for number in range(5)]
        assert story.read(rank=1) == [*notes, "while it is full", *later]
        for number in range(5):
            assert story.read(since_ns=story.now_ns - number * 10**9) == later[-1 - number :]
        assert story.read(since_ns=1)[0] == "0"


def test_truncated_index_entries_from_earlier_versions_are_tolerated(story: Story) -> None:
    times = index.times_path(story.run_dir, 0, "stdout")
    for torn in (16, 8, 16):
        with times.open("ab") as file:
            file.write(times.read_bytes()[:torn])
        for number in range(3):
            story.write(0, f"behind {torn} bytes, {number}\n")
    with index.roles_path(story.run_dir, 0).open("a") as file:
        file.write('{"time_ns": 1800000000000000000, "event": "pl')
    story.announce(2, 2, 0)
    story.write(0, "as rank 1\n")
    lines = [line for line in read_batch(story.run_dir, Query(), {}).lines if not line.note]
    assert len({line.time_ns for line in lines}) == len(lines) == 18, "each line has a distinct timestamp"
    for line in lines:
        assert story.read(since_ns=line.time_ns)[0] == line.text
    assert story.read(rank=1)[-1] == "as rank 1"


def test_last_lines_are_bounded_complete_and_redacted(story: Story) -> None:
    story.start(3, 4, 5)
    for worker in (3, 4, 5):
        story.write(worker, f"without a rank: {worker}\n", "stderr")
    story.end(4, "exit code 0")
    story.end(5, "exit code 1")
    story.write(0, "".join(f"line {number}\n" for number in range(500)))
    story.write(0, "".join(f"\rbar {number:>6}" for number in range(5000)), "stderr")
    story.write(2, "first" * 10_000 + "\nthe key is hunter2-hunter2\n")
    lines = last_lines(story.run_dir, "node-a", Redactor("hunter2-hunter2"))
    assert lines == sorted(lines, key=lambda line: line.time_ns)
    told = [line.text for line in lines]
    assert [text for text in told if text.startswith("line ")] == [f"line {n}" for n in range(300, 500)]
    assert [text for text in told if text.startswith("bar ")] == ["bar   4999"]
    assert "the key is ***" in told and not any("first" in text for text in told)
    assert [text for text in told if "without a rank" in text] == ["without a rank: 5"]
    assert (
        "worker 1 on node-a ended: SIGKILL" in told
        and "worker 2 on node-a runs rank 1 from generation 1" in told
    )
    assert last_lines(story.run_dir, "node-b", Redactor()) == []


def test_line_round_trips_through_a_list() -> None:
    line = Line(5, 1, "stderr", "text", 2, 3, "n", False)
    assert Line.from_list(line.to_list()) == line
    with pytest.raises((ValueError, TypeError)):
        Line.from_list(["x"])
