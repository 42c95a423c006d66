"""The collector's service with its real analysis process, and simulated probers."""

from __future__ import annotations

import asyncio
import contextlib
import json

import psutil
import pytest

from keepstep.core.network.summary import DOCUMENTS, Summary
from keepstep.monitor.network import service as service_module
from keepstep.monitor.network.analysis import DocumentSaver
from keepstep.monitor.network.encoding import decode_plan, encode_message
from keepstep.monitor.network.service import CollectorService
from tests.support.net_reports import SimulatedFleet
from tests.support.waiting import wait_until_async


class Harness:
    """Four working hosts, and three that answer with garbage, raise and hang."""

    def __init__(self, **options):
        self.fleet, self.lines, self.summaries = SimulatedFleet(4), [], []
        self.service = CollectorService(
            self._exchange,
            lambda: [*self.fleet.hosts, "garbage", "raises", "hangs"],
            window_s=0.03,
            on_window=self.summaries.append,
            log_line=lambda text, level: self.lines.append(text),
            **options,
        )

    async def _exchange(self, host, plan):
        if host == "raises":
            raise OSError("no route")
        if host == "hangs":
            await asyncio.Event().wait()
        return b"[1," if host == "garbage" else encode_message(self.fleet.answer(host, decode_plan(plan)))

    def document(self, name="diagnosis"):
        return json.loads(self.service.document(name))

    def logged(self, text):
        return sum(text in line for line in self.lines)

    @contextlib.asynccontextmanager
    async def running(self):
        task = asyncio.create_task(self.service.run())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
        assert task.cancelled() and not analysis_processes()
        assert asyncio.all_tasks() == {asyncio.current_task()}


def analysis_processes():
    found = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.Error):
            found += [child] * ("keepstep.monitor.network.analysis" in child.cmdline())
    return found


@pytest.mark.slow
def test_service_isolates_bad_hosts_logs_findings_and_saves_the_documents(tmp_path):
    async def scenario():
        harness = Harness(save_to=tmp_path / "net")
        assert harness.document()["state"] == "starting"
        async with harness.running():
            await wait_until_async(lambda: harness.document()["state"] == "live", 60)
            harness.fleet.lost["h1"] = 2
            await wait_until_async(lambda: harness.logged("confirmed: loss on h1 ->"), 60)
            hosts = {row["host"]: (row["status"], row["detail"]) for row in harness.document()["hosts"]}
            assert (hosts["garbage"][0], hosts["hangs"][0]) == ("invalid", "silent")
            assert hosts["raises"] == ("silent", "no route")
            harness.fleet.lost.clear()
            await wait_until_async(lambda: harness.logged("cleared: loss on h1 ->"), 60)
            harness.fleet.hosts.clear()
            await wait_until_async(lambda: "h0" not in harness.summaries[-1].hosts, 60)
        assert harness.logged("confirmed:") == harness.logged("ignoring the reports of garbage") == 1

    asyncio.run(scenario())
    saved = {name: json.loads((tmp_path / "net" / f"{name}.json").read_bytes()) for name in DOCUMENTS}
    assert all(document["measured_at"] for document in saved.values())
    assert len(saved["matrix"]["pairs"]) == 12


@pytest.mark.slow
def test_killed_analysis_is_reported_once_and_restarted(monkeypatch):
    monkeypatch.setattr(service_module, "FIRST_BACKOFF_S", 0.01)

    async def scenario():
        harness = Harness()
        async with harness.running():
            await wait_until_async(lambda: harness.document()["state"] == "live", 60)
            analysis_processes()[0].kill()
            await wait_until_async(lambda: Summary() in harness.summaries, 60)
            assert harness.document()["state"] == "stale"
            assert "the analysis failed" in harness.document()["warnings"][0]
            await wait_until_async(lambda: harness.document()["state"] == "live", 60)
        assert harness.logged("restarting the analysis") == 1

    asyncio.run(scenario())


def test_saver_keeps_the_last_measurements(tmp_path):
    saver = DocumentSaver(tmp_path)
    for window, measured_at in enumerate([None, 1.0, 2.0, 2.0]):
        saver.update({"matrix": b'{"pairs":[]}'}, Summary(window=window, measured_at=measured_at))
    saver.save("ended")
    restarted = DocumentSaver(tmp_path)
    restarted.update({"matrix": b'{"pairs":[]}'}, Summary())
    restarted.save("ended")
    saved = json.loads((tmp_path / "matrix.json").read_bytes())
    assert (saved["state"], saved["window"]) == ("ended", 2)


def test_failure_to_save_is_a_warning(tmp_path):
    (tmp_path / "file").touch()
    saver = DocumentSaver(tmp_path / "file" / "net")
    saver.update({"matrix": b'{"pairs":[]}'}, Summary())
    saver.save("ended")
    assert "cannot save the results" in saver.warnings[0]
