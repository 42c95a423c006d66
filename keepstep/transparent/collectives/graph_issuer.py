"""`GraphIssuer`: captures and replays the collectives of CUDA graphs. See "CUDA graphs" in README.md."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import torch

from keepstep.transparent.collectives.graphs import CapturedCall, GraphContents, graph_table
from keepstep.transparent.collectives.groups import LoggedGroup, Mode
from keepstep.transparent.collectives.issuer import CAPTURED, ON_CURRENT_STREAM, POLL_S, Issuer
from keepstep.transparent.collectives.operations.calls import MESSAGES, CallSummary, is_replayable
from keepstep.transparent.problems import Problem
from keepstep.wire.memory.flight_recorder import CODES
from keepstep.worker.groups.call_forms import RawCall
from keepstep.worker.groups.cuda_work import DeviceWork
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.process.cuda_graphs import note_captured_collective, relaxed_capture_mode
from keepstep.worker.process.standstill import sampler


class GraphIssuer:
    """Handles the calls that `issuer` gets during a capture, and accounts for their replays."""

    def __init__(self, issuer: Issuer) -> None:
        self.issuer = issuer
        self._log = issuer.log
        self._session = issuer.session
        self._groups = issuer.session.groups
        # In a call that may capture a wrapper's graph: the name of a collective in each graph that it has captured.
        self._call_graphs: dict[object, str] | None = None
        issuer.on_capture = self._capture

    def begin_graphed_call(self) -> bool:
        """Return whether a wrapper may capture or replay its graph, until `end_graphed_call`. All ranks agree on it.

        NCCL requires that agreement, and a survivor's log cannot serve a graph. So a repeated segment is eager.
        """
        log = self._log
        self.issuer.traffic.graphed_calls += 1
        if self._groups.warming_up:
            return False
        self.issuer.wait_for_all_logged()  # a capture cannot wait for them
        with log.lock:
            while self.issuer.dispatcher is None or self.issuer.dispatcher.link.is_broken:
                if self._groups.observing or self._session.released:
                    break
                log.lock.wait(POLL_S)
            if self.issuer.is_replacement or self.issuer.agreement is not None:
                return False
            log.is_replayable = False  # so the call cannot continue in another generation
        self._call_graphs = {}
        return True

    def end_graphed_call(self, own_graph: object) -> None:
        """End protection if the call has captured collectives in any graph but the wrapper's own."""
        graphs = self._call_graphs or {}
        self._call_graphs = None
        for graph, name in graphs.items():
            if graph is not own_graph:
                self._note_lasting_graph(name)

    def _note_lasting_graph(self, name: str) -> None:
        """End protection, because a graph that nothing would capture again holds the collective `name`."""
        note_captured_collective()
        with self._log.lock:
            self.issuer.lasting_problems["graph"] = self._log.problems["graph"] = Problem(name, *CAPTURED)

    def _capture(self, group: LoggedGroup, calls: list[RawCall], mode: Mode) -> Any:
        """Add NCCL operations to the graph that the current stream captures."""
        log = self._log
        key = group.spec.key
        first_name = calls[0][0]
        graphs = graph_table.capturing()
        if not (group.spec.uses_nccl and is_replayable(first_name)):
            self._note_lasting_graph(first_name)
            return self.issuer.pass_through(group, calls, mode, CAPTURED)
        if self._call_graphs is None or not graphs:
            self._note_lasting_graph(first_name)
        self.issuer.wait_for_logged(key)
        with log.lock:
            log.is_replayable = False
            link = self.issuer.await_link(key)
        assert isinstance(link.fabric, NcclFabric)
        for graph in graphs:
            if self._call_graphs is not None and graph not in self._call_graphs:
                self._call_graphs[graph] = first_name
                link.fabric.graph_destroyers[graph] = graph_table.destroyer_of(graph)
        for name, arguments in calls:
            call = CallSummary(name, arguments, nccl=True)
            route = self.issuer.new_route(link, key, group.channel_of(call))
            graph_table.add(CapturedCall(route, name, call.output_bytes))
        try:
            return route.inner.launch_captured(calls, grouped=mode is Mode.BATCH) or ON_CURRENT_STREAM
        except RuntimeError as error:
            if "graph" in self.issuer.lasting_problems:
                raise
            with relaxed_capture_mode():
                route.on_launch_error(error)

    def replay_graph(self, contents: GraphContents, replay: Callable[[], None]) -> None:
        """Replay a graph that holds collectives, as one direct collective on each of its channels."""
        log = self._log
        if self._groups.warming_up:
            replay()
            return
        calls = list(contents.first_calls.values())
        for call in calls:
            self.issuer.wait_for_logged(call.route.group)
        with log.lock:
            # After a failure in this segment, the rank restarts. That is no reason to reject the graph.
            while self.issuer.dispatcher is None and not log.is_replayable:
                self.issuer.check_recoverable()
                log.lock.wait(POLL_S)
            reason = contents.why_not_replayable()
            log.is_replayable = False
            if self.issuer.counts_unlogged:
                log.unlogged.update(contents.counts)
        if reason:
            self.issuer.reject(reason)
        self._groups.collectives += contents.counts.total()
        self._session.segment.collectives = self._groups.collectives
        if sampler.is_paused and calls and isinstance(fabric := calls[0].route.link.fabric, NcclFabric):
            sampler.wait_while_paused(fabric)
        if log.retains:
            self._replay_tracked(calls, contents.lock, replay)
        else:
            note_captured_collective()  # no abort may release an untracked graph's kernels
            replay()

    def _replay_tracked(
        self, calls: list[CapturedCall], lock: threading.Lock, replay: Callable[[], None]
    ) -> None:
        fabric = calls[0].route.link.fabric
        assert isinstance(fabric, NcclFabric)
        stream = torch.cuda.current_stream(fabric.device)
        work = DeviceWork(fabric)
        work.reached = stream.record_event()
        # The launch blocks on a full queue, so the work is tracked first.
        fabric.may_hold_unsent_data = True
        fabric.note_launch(work, id(calls[0].route.inner))
        for route, name, output_bytes in calls:
            positions = []
            # A receive that stays open until the graph ends would look like a wait for its sender.
            if route.recorder is not None and name not in MESSAGES:
                positions.append(route.recorder.enter(CODES[name], output_bytes))
            self.issuer.direct.add(route, work, f"a CUDA graph with {name}", positions)
        try:
            with lock:
                fabric.check()
                replay()
        except RuntimeError as error:
            calls[0].route.on_launch_error(error)
        finally:
            work.note_ordered(stream)
