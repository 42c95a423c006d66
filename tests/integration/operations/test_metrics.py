"""A real Prometheus scrapes a job's controller and agent, and promtool accepts the metrics."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.ledger.rundir import RunDirectory
from keepstep.wire.transport.auth import read_token
from tests.integration.jobs import command, environment
from tests.support.job import free_port
from tests.support.needs import needs
from tests.support.waiting import wait_until

PROMETHEUS, PROMTOOL = shutil.which("prometheus"), shutil.which("promtool")
RULES = Path(__file__).resolve().parents[3] / "deploy" / "prometheus" / "keepstep.rules.yml"
DEADLINE_S = 90.0

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(240),
    needs("prometheus", PROMETHEUS and PROMTOOL, "needs Prometheus (as root: apt-get install prometheus)"),
]


def get(url: str, token: str = "") -> str:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=10) as answer:
        return str(answer.read().decode())


def until(found: Callable[[], Any], what: str) -> Any:
    return wait_until(found, DEADLINE_S, what, poll_s=0.1, ignoring=(OSError, ValueError))


class Prometheus:
    """A Prometheus server with its own data directory."""

    def __init__(self, folder: Path, targets: dict[str, tuple[int, Path]]) -> None:
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        jobs = [
            {
                "job_name": name,
                "static_configs": [{"targets": [f"127.0.0.1:{at}"]}],
                "authorization": {"credentials_file": str(token)},
            }
            for name, (at, token) in targets.items()
        ]
        settings = {"global": {"scrape_interval": "250ms", "scrape_timeout": "250ms"}, "scrape_configs": jobs}
        (folder / "prometheus.yml").write_text(json.dumps(settings))  # JSON is YAML
        assert PROMETHEUS is not None
        line = [
            *(PROMETHEUS, "--config.file", str(folder / "prometheus.yml")),
            *("--storage.tsdb.path", str(folder / "tsdb"), "--web.listen-address", f"127.0.0.1:{port}"),
        ]
        with (folder / "prometheus.log").open("wb") as log:
            self.process = subprocess.Popen(line, stdout=log, stderr=subprocess.STDOUT)

    def query(self, expression: str) -> dict[str, float]:
        """Return the value of each series by its rank label, or by its job label if it has no rank."""
        answer = json.loads(get(f"{self.url}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"))
        assert answer["status"] == "success", answer
        return {
            one["metric"].get("rank", one["metric"].get("job", "")): float(one["value"][1])
            for one in answer["data"]["result"]
        }


@pytest.fixture
def started() -> Iterator[list[subprocess.Popen[bytes]]]:
    running: list[subprocess.Popen[bytes]] = []
    yield running
    for process in reversed(running):
        process.terminate()
        process.wait(30)


def test_prometheus_scrapes_controller_and_agent(
    tmp_path: Path, started: list[subprocess.Popen[bytes]]
) -> None:
    run_dir, controller_port, agent_port = tmp_path / "run", free_port(), free_port()
    options = ["--controller-port", str(controller_port), "--metrics-port", str(agent_port)]
    script = ["--until", "100000", "--no-loader", "--symmetric"]
    with (tmp_path / "console.txt").open("wb") as console:
        job = subprocess.Popen(
            command(run_dir, script, ranks=2, spares=1, options=options),
            env=environment(KEEPSTEP_FAULTS=json.dumps(["rank=1,step=20,at=backward"])),
            stdout=console,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    started.append(job)
    token_file = run_dir / "token.read"
    until(token_file.exists, "the job's address")
    prometheus = Prometheus(
        tmp_path, {"controller": (controller_port, token_file), "agent": (agent_port, token_file)}
    )
    started.append(prometheus.process)

    def value(expression: str) -> Callable[[], dict[str, float]]:
        return lambda: prometheus.query(expression)

    until(value('keepstep_incidents_total{cause="death",resolution="rebuilt"} == 1'), "the incident")
    assert prometheus.query("keepstep_protection == 1") == {"controller": 1.0}
    assert prometheus.query("keepstep_generation") == {"controller": 1.0}
    assert prometheus.query("keepstep_steps_lost_total") == {"controller": 0.0}
    assert 0 < prometheus.query("keepstep_stall_seconds_total")["controller"] < DEADLINE_S
    until(value('keepstep_spares{readiness="hot"} == 1'), "a new hot spare")
    ranks = until(
        value('rate(keepstep_worker_gate_seconds_count{rank!=""}[5s]) > 0'), "commit barrier timings"
    )
    assert set(ranks) <= {"0", "1"}
    step_s = until(
        value(
            'rate(keepstep_worker_step_seconds_sum{rank="0"}[5s]) / '
            'rate(keepstep_worker_step_seconds_count{rank="0"}[5s])'
        ),
        "the step time",
    )["0"]
    barrier_s = prometheus.query(
        'keepstep_worker_gate_seconds_sum{rank="0"} / keepstep_worker_gate_seconds_count{rank="0"}'
    )["0"]
    assert 0 < barrier_s < step_s
    assert prometheus.query('keepstep_worker_record_bytes{rank="0"}')["0"] > 1000
    until(value("rate(keepstep_steps_committed_total[5s]) > 0"), "the step rate")
    until(value('keepstep_worker_overhead_seconds_total{cause="snapshot"} > 0'), "a rank's overhead")
    until(value('0 < keepstep_overhead_ratio{cause="snapshot"} < 1'), "the job's overhead")
    until(value("sum(keepstep_overhead_added_ratio) > sum(keepstep_overhead_ratio)"), "the added time")
    assert prometheus.query("min(up)") == {"": 1.0}

    run = RunDirectory(run_dir).address()
    assert run is not None
    for port in (controller_port, agent_port):
        url = f"http://127.0.0.1:{port}/metrics"
        for wrong in ("", "no-token-of-this-job"):
            with pytest.raises(urllib.error.HTTPError) as rejected:
                get(url, wrong)
            assert rejected.value.code == 401
            rejected.value.close()
        assert PROMTOOL is not None
        for token in (run.token, read_token(run.token)):
            checked = subprocess.run(
                [PROMTOOL, "check", "metrics"],
                input=get(url, token).encode(),
                capture_output=True,
                check=False,
            )
            assert checked.returncode == 0, checked.stdout + checked.stderr

    gone = re.search(r"alert: KeepstepJobGone\n +expr: (.+)", RULES.read_text())
    assert gone is not None and not prometheus.query(gone[1])
    job.kill()
    assert until(value(gone[1]), "the KeepstepJobGone alert") == {"controller": 1.0}
