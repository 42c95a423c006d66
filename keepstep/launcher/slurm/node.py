"""The task that Slurm runs on each node: `python -m keepstep.launcher.slurm.node ATTEMPT_FILE`.

It runs the node's agent, and requeues the job if the batch host is lost, which Slurm does not do for a job that
survives node failures. For that it outlives the agent, until the batch script has seen the job end.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from keepstep import clock
from keepstep.client.job import request
from keepstep.core.causes import EndCause
from keepstep.core.events import SIGNAL_TEXT_FIELDS
from keepstep.core.state.nodes import NODE_RANK_LABEL
from keepstep.core.state.scheduling.exclusions import REPLACEMENT_INFIX
from keepstep.errors import KeepstepError, UsageError
from keepstep.exit_codes import EXIT_USAGE
from keepstep.launcher.console import Terminal
from keepstep.launcher.slurm.attempt import SlurmAttempt, load_attempt
from keepstep.launcher.slurm.processes import POLL_S, Daemon, Signals
from keepstep.launcher.slurm.requeue import LogLine, request_stop, requeue
from keepstep.monitor.source import Place
from keepstep.monitor.sources.slurm import SlurmSource
from keepstep.platforms.api import SchedulerError
from keepstep.platforms.slurm import jobs
from keepstep.system import private_files

COMMAND = (sys.executable, "-m", "keepstep.launcher.slurm.node")
IN_CONTAINER = ("submit", "slurm", "--in-container", "--")  # calls run_in_container
QUERY_INTERVAL_S = 5.0  # for the whole allocation, whose nodes take turns
REPLACEMENT_QUERY_INTERVAL_S = 30.0
_MAX_NAME = 64


def agent_name(node: str, replacement_job: str = "") -> str:
    """Return the name under which a Slurm node joins. A node that comes back as a replacement gets a new one."""
    suffix = f"{REPLACEMENT_INFIX}{replacement_job}" if replacement_job else ""
    return node[len(suffix) - _MAX_NAME :] + suffix


class _Task:
    def __init__(self, attempt: SlurmAttempt, signals: Signals, log_line: LogLine) -> None:
        self._attempt, self._signals, self._log_line = attempt, signals, log_line
        node, own_job = os.environ["SLURMD_NODENAME"], os.environ["SLURM_JOB_ID"]
        self._index = attempt.nodes.index(node) if own_job == attempt.job else None
        self._name = agent_name(node, own_job if self._index is None else "")
        self._lost_host_reason = f"the batch host {attempt.batch_host} is lost"

    def run(self) -> int:
        attempt, index = self._attempt, self._index
        if index is None and (attempt.is_over or self._is_obsolete(self._query())):
            self._log_line(f"Slurm job {attempt.job} no longer needs this node", "info")
            return 0
        interval_s = REPLACEMENT_QUERY_INTERVAL_S if index is None else QUERY_INTERVAL_S * len(attempt.nodes)
        query_s = clock.running_s() + (interval_s if index is None else QUERY_INTERVAL_S * (index + 1))
        self._share_step_id()
        agent = Daemon(
            [*(IN_CONTAINER if attempt.container else ()), *self._agent_arguments()], attempt.container
        )
        if attempt.relays_node_state:
            threading.Thread(target=self._relay_node_state, name="keepstep-slurm", daemon=True).start()
        while not self._signals.terminated:
            if agent.exit_code == EXIT_USAGE:
                return EXIT_USAGE
            if agent.exit_code is not None and attempt.is_over:
                return 0
            if agent.can_restart:
                self._log_line(f"the agent on {self._name} crashed: restarting it", "warning")
                agent.restart()
            if clock.running_s() >= query_s:
                query_s += interval_s
                record = self._query()
                lost = record and record.restarts == attempt.restarts and record.has_lost(attempt.batch_host)
                if lost and (attempt.requeue or agent.exit_code is not None):  # or it may still finish
                    self._save(agent)
                    self._requeue()
                    return self._stop(agent)
                if index is None and self._is_obsolete(record):
                    return self._stop(agent)
            time.sleep(POLL_S)
        if not attempt.is_over and (record := self._query()) and record.has_lost(attempt.batch_host):
            self._requeue()
        return self._stop(agent)

    def _share_step_id(self) -> None:
        """Pass the step's id on to replacement nodes. It did not exist when the job's variables were recorded."""
        with contextlib.suppress(OSError):
            if self._index == 0:
                private_files.write(self._attempt.step_id_file, os.environ.get("SLURM_STEP_ID", "0"))
            elif self._index is None:
                os.environ["SLURM_STEP_ID"] = self._attempt.step_id_file.read_text()

    def _agent_arguments(self) -> list[str]:
        attempt, index = self._attempt, self._index
        address = attempt.run.address(dead=True)  # after a failover, the agent finds the new one beside it
        if address is None:
            raise UsageError(f"{attempt.run_dir} has no running controller")
        labels = {**({} if index is None else {NODE_RANK_LABEL: str(index)}), **attempt.labels}
        return [
            *("agent", *attempt.agent_flags, f"--join={address.url}", f"--node={self._name}"),
            *(f"--token-file={attempt.token_file}", f"--log-dir={attempt.run_dir}"),
            "--labels=" + ",".join(f"{key}={value}" for key, value in labels.items()),
            *(["--spare-node"] if index is None or index >= attempt.training_nodes else []),
        ]

    def _relay_node_state(self) -> None:
        """Tell the controller when Slurm drains this node. An agent in a container has no scontrol."""
        source = SlurmSource(Place(node=self._name))
        while True:
            time.sleep(source.interval_s)
            with contextlib.suppress(KeepstepError, OSError, ValueError):  # the next poll repeats the state
                for seen in source.poll(clock.running_s()):
                    fields = {name: getattr(seen, name) for name in SIGNAL_TEXT_FIELDS}
                    request(self._attempt.run.latest(), "/api/signals", fields)

    def _query(self) -> jobs.JobRecord | None:
        try:
            return jobs.describe(self._attempt.job)
        except SchedulerError:
            return None  # training does not depend on slurmctld

    def _is_obsolete(self, record: jobs.JobRecord | None) -> bool:
        if record is None:
            return False
        # The ranks of a job that is COMPLETING may still be saving.
        return record.restarts != self._attempt.restarts or record.is_queued or record.has_ended

    def _save(self, agent: Daemon) -> None:
        """Have the controller that replaces the batch host's save a checkpoint and stop the job."""
        until_s, accepted = clock.running_s() + self._attempt.failover_s, False
        while agent.exit_code is None and not self._signals.terminated and clock.running_s() < until_s:
            if not accepted and request_stop(self._attempt, self._lost_host_reason, EndCause.NODES_MISSING):
                accepted = True
                until_s = clock.running_s() + self._attempt.save_s
            time.sleep(POLL_S if accepted else 1.0)

    def _requeue(self) -> None:
        if (
            not requeue(self._attempt, self._lost_host_reason, self._log_line)
            and not self._signals.terminated
        ):
            try:
                jobs.cancel(self._attempt.job)  # it would hold its nodes until the time limit
            except SchedulerError as error:
                self._log_line(str(error), "error")

    def _stop(self, agent: Daemon) -> int:
        container, is_obsolete = self._attempt.container, self._index is None and not self._signals.terminated
        if container and container.runtime == "pyxis":  # a step of its own, which Slurm signals
            if is_obsolete:
                return 0
        elif is_obsolete or signal.SIGTERM in self._signals.received:
            agent.process.terminate()  # with cgroups, Slurm signals only its tasks
        with contextlib.suppress(subprocess.TimeoutExpired):  # Slurm kills what this task leaves behind
            agent.process.wait(self._attempt.save_s)
        return 0


def run_in_container(arguments: Sequence[str], warn: Callable[[str], None]) -> int:
    """Run the agent and restart it after a crash, which would otherwise end the container and its workers."""
    signals, agent, forwarded = Signals(), Daemon(arguments, None), False
    while agent.exit_code is None or (agent.can_restart and not signals.terminated):
        if agent.can_restart and not signals.terminated:
            warn(f"warning: the agent on {os.environ.get('SLURMD_NODENAME')} crashed: restarting it")
            agent.restart()
        if signal.SIGTERM in signals.received and not forwarded:
            forwarded = True
            agent.process.terminate()
        time.sleep(POLL_S)
    return EXIT_USAGE if agent.exit_code == EXIT_USAGE else 0


def main(file: Path) -> int:
    signals, terminal = Signals(), Terminal()
    clock.watch_in_thread()
    try:
        return _Task(load_attempt(file), signals, terminal.log_line).run()
    except UsageError as error:
        terminal.log_line(str(error), "error")
        return EXIT_USAGE
    finally:
        terminal.close()


if __name__ == "__main__":
    raise SystemExit(main(Path(sys.argv[1])))
