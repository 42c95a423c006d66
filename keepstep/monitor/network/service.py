"""Drives the fleet monitor: one exchange with every host per window, followed by the analysis."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path

from keepstep.core.network.findings import NetworkFinding
from keepstep.core.network.summary import Summary
from keepstep.monitor.network.analysis_process import WindowAnalysis, start_analysis
from keepstep.monitor.network.documents import EMPTY, State, component_name, to_json, with_header
from keepstep.monitor.network.windows import DEFAULT_WINDOW_S
from keepstep.wire.transport.framing import MAX_FRAME_BYTES

EXCHANGE_TIMEOUT_S = 20.0
FIRST_BACKOFF_S, MAX_BACKOFF_S = 1.0, 60.0
STALE_WINDOWS = 3
MIN_STALE_S = 5.0
# An analysis process that has run for this many windows has recovered: its next failure is reported again.
STABLE_WINDOWS = 30
_MAX_DETAIL_CHARS = 300

Exchange = Callable[[str, bytes], Awaitable[bytes | None]]


class CollectorService:
    """Runs the collector and holds its latest results.

    Args:
        exchange: Sends a plan to a host and returns its report. It may also return None, raise or hang.
        hosts: Returns the enrolled hosts.
        window_s: None chooses the length from the size of the fleet.
        reference: The preferred reference clock.
        on_window: Called after every window, and with an empty summary when the analysis fails.
        save_to: The folder in which the documents are saved.
        log_findings: Whether to log a finding when it is confirmed and when it clears.
    """

    def __init__(
        self,
        exchange: Exchange,
        hosts: Callable[[], Iterable[str]],
        *,
        topology_path: Path | None = None,
        window_s: float | None = None,
        reference: str | None = None,
        on_window: Callable[[Summary], None],
        log_line: Callable[[str, str], None],
        save_to: Path | None = None,
        log_findings: bool = True,
    ) -> None:
        self._exchange, self._hosts = exchange, hosts
        self._on_window, self._log_line, self._log_findings = on_window, log_line, log_findings
        self._options = {
            "topology_path": None if topology_path is None else str(topology_path),
            "window_s": window_s,
            "reference": reference,
            "save_to": None if save_to is None else str(save_to),
        }
        self._summary = Summary(window_s=window_s or DEFAULT_WINDOW_S)
        self._documents: Mapping[str, bytes] = {name: to_json(body) for name, body in EMPTY.items()}
        self._fresh_until_s = 0.0
        self._failed = False
        self._callback_error = ""
        self._windows = 0
        self._exchanges: dict[str, asyncio.Task[bytes | str]] = {}
        self._warnings: set[str] = set()
        self._findings: dict[str, NetworkFinding] = {}

    def document(self, name: str) -> bytes:
        """Return the latest version of a document, as JSON."""
        state: State = "live" if time.monotonic() < self._fresh_until_s else "stale"
        if self._summary.measured_at is None and not self._failed:
            state = "starting"
        return with_header(self._documents[name], state, self._summary)

    async def run(self) -> None:
        """Run until cancelled. A failed analysis is reported once and restarted with back-off."""
        backoff_s = FIRST_BACKOFF_S
        while True:
            self._windows = 0
            try:
                await self._run_windows()
            except Exception as error:  # the monitor must never stop a job
                if (task := asyncio.current_task()) is not None and task.cancelling():
                    raise asyncio.CancelledError from error
                if self._windows >= STABLE_WINDOWS:
                    backoff_s = FIRST_BACKOFF_S
                if backoff_s == FIRST_BACKOFF_S:
                    self._log_line(f"network monitor: restarting the analysis: {_reason(error)}", "warning")
                self._failed, self._fresh_until_s, self._findings = True, 0.0, {}
                # Nothing will clear the last findings, so they are withdrawn.
                diagnosis = {**EMPTY["diagnosis"], "warnings": [f"the analysis failed: {_reason(error)}"]}
                self._documents = {**self._documents, "diagnosis": to_json(diagnosis)}
                self._notify(Summary())
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)

    async def _run_windows(self) -> None:
        async with start_analysis(self._options) as process:
            try:
                analysis = await process.analyse(sorted(self._hosts()), {}, {})
                while True:
                    end_s = time.monotonic() + analysis.window_s
                    reports, failures = await self._collect(analysis.plans, analysis.window_s)
                    analysis = await process.analyse(sorted(self._hosts()), reports, failures)
                    self._publish(analysis)
                    await asyncio.sleep(end_s - time.monotonic())
            finally:
                exchanges, self._exchanges = self._exchanges.values(), {}
                for task in exchanges:
                    task.cancel()
                await asyncio.gather(*exchanges, return_exceptions=True)

    async def _collect(
        self, plans: Mapping[str, bytes], window_s: float
    ) -> tuple[dict[str, bytes], dict[str, str]]:
        """Return the reports that arrive in time, and the reasons why exchanges failed.

        A slow exchange is left running, because it may be starting a prober. Its host is skipped meanwhile.
        """
        running = {host: task for host, task in self._exchanges.items() if not task.done()}
        started = {
            host: asyncio.create_task(self._ask(host, plan))
            for host, plan in plans.items()
            if host not in running
        }
        self._exchanges = running | started
        if started:
            await asyncio.wait(started.values(), timeout=max(window_s / 2, min(window_s, 1.0)))
        answers = {host: task.result() for host, task in started.items() if task.done()}
        return (
            {host: answer for host, answer in answers.items() if isinstance(answer, bytes)},
            {host: answer for host, answer in answers.items() if isinstance(answer, str)},
        )

    async def _ask(self, host: str, plan: bytes) -> bytes | str:
        """Return the host's report, or what went wrong."""
        try:
            async with asyncio.timeout(EXCHANGE_TIMEOUT_S):
                report = await self._exchange(host, plan)
        except Exception as error:  # one host must not affect the others
            return _reason(error)
        if report is not None and len(report) > MAX_FRAME_BYTES:
            return f"its report has {len(report)} bytes"
        return "" if report is None else report

    def _publish(self, analysis: WindowAnalysis) -> None:
        summary = analysis.summary
        if summary.measured_at not in (None, self._summary.measured_at):
            self._fresh_until_s = time.monotonic() + max(STALE_WINDOWS * analysis.window_s, MIN_STALE_S)
        self._summary, self._documents, self._failed = summary, analysis.documents, False
        self._windows += 1
        for warning in analysis.warnings:
            if warning not in self._warnings:
                self._log_line(f"network monitor: {warning}", "warning")
        self._warnings = set(analysis.warnings)
        if self._log_findings:
            self._log_changes(summary.findings)
        self._notify(summary)

    def _notify(self, summary: Summary) -> None:
        try:
            self._on_window(summary)
        except Exception as error:  # the documents remain useful
            if (reason := _reason(error)) != self._callback_error:
                self._log_line(f"network monitor: cannot apply the results: {reason}", "warning")
            self._callback_error = reason

    def _log_changes(self, findings: Iterable[NetworkFinding]) -> None:
        current = {_subject(finding): finding for finding in findings}
        for subject in self._findings:
            if subject not in current:
                self._log_line(f"network: cleared: {subject}", "info")
        for subject, finding in current.items():
            if subject not in self._findings:
                level = "info" if finding.symptom == "congestion" else "warning"
                self._log_line(f"network: confirmed: {subject}: {_evidence(finding)}", level)
        self._findings = current


def _reason(error: Exception) -> str:
    return (str(error) or type(error).__name__)[:_MAX_DETAIL_CHARS]


def _subject(finding: NetworkFinding) -> str:
    """Name a finding. Suspects that cannot be told apart may swap places between windows."""
    names = sorted(map(component_name, (finding.component, *finding.alternatives)))
    more = f" or {len(names) - 3} more" if len(names) > 3 else ""
    return f"{finding.symptom} on {finding.qualify(' or '.join(names[:3]))}{more}"


def _evidence(finding: NetworkFinding) -> str:
    lossy = finding.symptom in ("loss", "corruption")
    value = f"{finding.value:.2%} of packets" if lossy else f"{finding.value * 1e6:,.0f} us of added delay"
    return f"{value}, seen on {finding.bad_flows} of {finding.flows} probe flows"
