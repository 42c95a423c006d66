"""What happens when the script calls a collective: it is faked in a warm-up, logged, direct, or passed through."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor

from keepstep import clock
from keepstep.errors import UsageError
from keepstep.system.host_memory import has_room_for_copies
from keepstep.transparent.collectives.connections.agreement import Agreement
from keepstep.transparent.collectives.connections.direct import DirectOperations, DirectRoute, DirectWork
from keepstep.transparent.collectives.connections.dispatcher import Dispatcher
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.transparent.collectives.connections.unobserved import UnobservedResults
from keepstep.transparent.collectives.faking import fake_collective
from keepstep.transparent.collectives.graphs import FAKED, graph_table
from keepstep.transparent.collectives.groups import GroupSpec, GroupTable, LoggedGroup, Mode
from keepstep.transparent.collectives.operations.calls import (
    MESSAGES,
    CallSummary,
    CollectiveCall,
    is_replayable,
)
from keepstep.transparent.collectives.operations.log import CollectiveLog, LoggedCollective
from keepstep.transparent.collectives.operations.ordering import PendingResults
from keepstep.transparent.collectives.operations.results import Key, WarmupResultCache
from keepstep.transparent.collectives.operations.routing import Router
from keepstep.transparent.collectives.operations.scratch import Scratch, copy_all
from keepstep.transparent.collectives.operations.work import PendingWork
from keepstep.transparent.collectives.tap import Tap, Traffic
from keepstep.transparent.problems import Problem
from keepstep.transparent.process.executor_tasks import SubmitSite, tasks
from keepstep.wire.memory.flight_recorder import group_label
from keepstep.worker.groups.call_forms import UNSET_TIMEOUT, RawCall, is_synchronous
from keepstep.worker.groups.cuda_group import NcclGroup, first_tensor
from keepstep.worker.groups.cuda_work import DeviceWork
from keepstep.worker.groups.forwarding import IN_LOADER_WORKER
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.work import BatchWork, DoneWork, WaitTimer, flattened
from keepstep.worker.process import overhead
from keepstep.worker.process.cuda_graphs import is_capturing
from keepstep.worker.process.devices import has_current_context
from keepstep.worker.process.errors.error_origin import at_script_line
from keepstep.worker.process.forked_children import ThreadLocal
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import timeout_s

POLL_S = 0.05  # a failure does not notify the log's condition
# No commit point clears the counts of an unprotected job, and a script may use a new tag in every step. A rank that
# waits on a later channel for one that has exited is left to its group's timeout.
MAX_COUNTED_CHANNELS = 1024
_NATIVE: Any = torch._C._distributed_c10d
ON_CURRENT_STREAM = DoneWork([])

IN_THREAD = (
    "it runs in a thread of the script, which a replay cannot order",
    "Call it in the main thread, or on CPU tensors in a ThreadPoolExecutor task that ends before the next step.",
)
NOT_REPLAYABLE = ("it has no fixed source", "Pass src= to recv().")
UNUSUAL_TENSORS = (
    "gloo would not treat a copy of its tensors in the same way",
    "Pass contiguous tensors on one device, without quantization, and broadcast one at a time.",
)
TIMED_OUT = ("its timeout has expired, so it cannot be used again", "Raise the timeout.")
CAPTURED = (
    "it is captured in a CUDA graph",
    "Keep collectives outside the graph.",
)


class Issuer:
    """The entry point of all groups' collectives.

    Attributes:
        on_diverged: Called on any thread if this replacement's collectives differ from the lost rank's.
        on_meeting: Called before each barrier, or other collective on the host, in which all ranks take part.
        on_capture: Gets the arguments of `issue` while a CUDA graph is captured. `GraphIssuer` sets it.
        dispatcher: None while entries must wait for the next generation. `Reconnector` sets it, under the log's lock.
        routes: Those of the groups that have launched a direct collective in this segment, outside a replay. The
            log is of no use after that, so their later NCCL collectives are direct without another decision.
        agreement: The outcome of the last recovery, until the commit point after it.
        recoveries: Grows whenever this process takes on a rank, or gets new communicators.
        lasting_problems: Those that apply to all later segments too.
        timed_out: The error of each group whose timeout has expired. As with gloo, it cannot be used again.
        counts_unlogged: Commit barriers are in use, so misaligned ranks must be detected even without a log.
        has_untracked_work: A script's thread has launched NCCL operations, which may wait for later steps.
        redirected: By thread and group, the function that runs the collectives of an asynchronous save.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self._groups = session.groups
        self._segment = session.segment
        log = self.log = CollectiveLog()
        self.table = GroupTable(self.give_up_group)
        # Both the process and its record in shared memory hold them.
        self.results = WarmupResultCache(lambda: log.limit_bytes // 2)
        self.on_diverged: Callable[[str], None] = lambda reason: session.terminate(reason)
        self.on_meeting: Callable[[], None] = lambda: None
        self.on_capture: Callable[..., Any] = functools.partial(self.pass_through, problem=CAPTURED)
        self.is_replacement = False
        self.router = Router(log)
        self.direct = DirectOperations()
        self.routes: dict[str, DirectRoute] = {}
        self.unobserved = UnobservedResults()
        self._pending: dict[str, PendingResults] = {}  # by group
        self._untracked_groups: set[str] = set()  # with NCCL collectives since protection has ended
        self.dispatcher: Dispatcher | None = None
        self.agreement: Agreement | None = None
        self.recoveries = 0
        self.lasting_problems: dict[str, Problem] = {}
        self.counts_unlogged = True
        self.has_untracked_work = False
        self.timed_out: dict[str, str] = {}
        self.tap: Tap | None = None
        self.traffic = Traffic()
        self.redirected: dict[tuple[int, str], Callable[..., Any]] = {}
        session.groups.any_pending, session.groups.can_retry = lambda: log.pending > 0, self._can_retry

    def take_traffic(self) -> Traffic:
        """Return the collectives since the last call."""
        traffic, self.traffic = self.traffic, Traffic()
        return traffic

    def go_live(self) -> None:
        """End the warm-up, and clear `session.groups.warming_up`. Call after `load_state` and before `start_replay`."""
        if graph_table.has_unseen_fakes:
            self.reject(FAKED)
        self.results.clear()
        self.recoveries += 1
        self.is_replacement = True
        self.log.in_setup = False
        with self.session.lock:
            self.session.groups.set_state(warming_up=False)

    def end_segment(self) -> None:
        """Forget the segment's results, routes and recovery. Hold the log's lock."""
        self.results.clear()
        self.router.clear()
        self.routes.clear()
        self._pending.clear()
        self.is_replacement = False
        self.agreement = None

    def is_recovering(self) -> bool:
        """Return whether a peer may be late because of a failure."""
        agreement = self.agreement
        return self.is_reconnecting() or (agreement is not None and agreement.has_replacements)

    def is_reconnecting(self) -> bool:
        """Return whether the groups have failed, or the ranks may still be creating new communicators."""
        if self.dispatcher is None or self._groups.aborted:
            return True
        if (agreement := self.agreement) is None:
            return False
        return clock.running_s() - agreement.reached_s < timeout_s(self.session, "communicator")

    def give_up_group(self, spec: GroupSpec, reason: str) -> None:
        """Make a gloo group's pending and later operations raise, after a timeout. Call without the log's lock."""
        problem = Problem(f"the process group of ranks {group_label(spec.ranks, 0)}", *TIMED_OUT)
        self.lasting_problems["timeout"] = self.log.problems["timeout"] = problem
        self.timed_out[spec.key] = reason
        self.session.retries_exceptions = False
        self.log.fail_pending(RuntimeError(reason), spec.key)

    def _can_retry(self) -> bool:
        """Return whether this rank could replay its segment without a restart, and has no save to repeat."""
        log = self.log
        with log.lock:
            if (
                log.problems
                or self.lasting_problems
                or self.redirected
                or not (log.retains and log.is_replayable)
            ):
                return False
            buckets = [entry.in_bucket for entry in log.entries() if entry.in_bucket is not None]
        if buckets and not has_room_for_copies(sum(bucket.data.nbytes for bucket in buckets)):
            return False
        return all(bucket.is_intact() for bucket in buckets)

    @torch.compiler.disable
    def issue(self, group: LoggedGroup, calls: list[RawCall], mode: Mode) -> Any:
        """Start one collective or a batch, and return its work."""
        if not calls:
            return DoneWork([])
        route = self.routes.get(group.spec.key)
        if route is not None and (work := self._launch_on_route(route, calls[0], mode)) is not None:
            return work
        groups = self._groups
        name, arguments = calls[0]
        if groups.forked:
            raise UsageError(IN_LOADER_WORKER.format(name=name))
        sample = first_tensor(arguments)
        if sample is not None and sample.is_meta:
            return DoneWork(flattened(arguments[0]))
        if self.redirected and (run := self.redirected.get((threading.get_ident(), group.spec.key))):
            return _one_work([run(name, *arguments) for name, arguments in calls])
        if (task := tasks.current()) is not None:
            # This precedes the look at `is_in_segment`, so a commit point that ends the segment meanwhile sees it.
            task.site.communicates = True
        if groups.warming_up:
            groups.faked_collectives += len(calls)
            if sample is not None and is_capturing(sample):
                graph_table.add_faked()
            return _one_work([fake_collective(group, call, mode, self.results, self.tap) for call in calls])
        if group.spec.key not in self.table.specs:
            raise RuntimeError(f"{name}: the process group was destroyed before the last optimizer step")
        if group.spec.key in self.timed_out:
            raise RuntimeError(self.timed_out[group.spec.key])
        if name == "barrier" and group.spec.uses_nccl:
            self._before_device_barrier(group, arguments[0].device_ids)
        elif group.has_only_nccl and sample is not None and sample.is_cpu and name not in MESSAGES:
            self._wait_for_group(group.spec.key)
        if _this_thread.is_scripts:
            return self._issue_in_thread(group, calls, mode)
        groups.collectives += len(calls)
        self._segment.collectives = groups.collectives  # shows which rank is missing in a hang
        is_on_host = name == "barrier" or (sample is not None and sample.is_cpu)
        if is_on_host and name not in MESSAGES and group.size() == self.session.world_size:
            self.on_meeting()
        if sample is not None and is_capturing(sample):
            return self.on_capture(group, calls, mode)
        for operation, _ in calls:
            if not is_replayable(operation):
                return self.pass_through(group, calls, mode, NOT_REPLAYABLE)
        if not self.log.retains and self.agreement is None:
            return self.pass_through(group, calls, mode, None)
        parsed = [CollectiveCall(*call, group.getRank(), nccl=group.spec.uses_nccl) for call in calls]
        names = [group.channel_of(call) for call in parsed]
        if parsed[0].device.type == "cuda":
            return self._issue_on_device(group, calls, parsed, names, mode)
        if not all(call.fits_scratch for call in parsed):
            work = self.pass_through(group, calls, mode, UNUSUAL_TENSORS)
            self.results.unrecorded = Problem(at_script_line(name), *UNUSUAL_TENSORS)
            return work
        return self._log_and_launch(group, parsed, names, mode)

    def _issue_on_device(
        self,
        group: LoggedGroup,
        raw: list[RawCall],
        calls: list[CollectiveCall],
        names: list[str],
        mode: Mode,
    ) -> Any:
        """Start NCCL operations, logged or direct, after the group's logged ones whose memory they use."""
        key = group.spec.key
        pending = self._pending.get(key)
        if pending is not None and (pending.latest.is_completed() or any(map(pending.overlaps, calls))):
            self.wait_for_logged(key)
        if link := self._direct_link(group, calls, names, mode):
            return self._launch_direct(link, group, raw, calls, names, mode)
        work = self._log_and_launch(group, calls, names, mode)
        if is_synchronous(raw[-1][1]):
            work.wait()
        return work

    def wait_for_logged(self, key: str) -> None:
        """Wait until the script's tensors have the results of a group's logged NCCL collectives."""
        if (pending := self._pending.get(key)) is not None:
            pending.latest.wait_quietly()
            if not _this_thread.is_scripts:  # else the training thread may have added to it
                self._pending.pop(key, None)

    def wait_for_all_logged(self) -> None:
        """Call `wait_for_logged` for each group."""
        for key in list(self._pending):
            self.wait_for_logged(key)

    def _issue_in_thread(self, group: LoggedGroup, calls: list[RawCall], mode: Mode) -> Any:
        """Log the gloo collectives of this segment's thread pool tasks, and pass all others through.

        The choice is each rank's own, because both put the same operation on the wire. Threads interleave
        differently on each rank, and NCCL could deadlock if a replay launched its groups in those orders.
        """
        task = tasks.current()
        is_awaited = task is not None and task.is_in_segment and task.site.allowance_s >= 0
        is_logging = self.log.retains or self.agreement is not None
        if task and is_awaited and is_logging and all(is_replayable(name) for name, _ in calls):
            parsed = [CollectiveCall(*call, group.getRank(), nccl=group.spec.uses_nccl) for call in calls]
            if all(
                call.device.type == "cpu" and call.name not in MESSAGES and call.fits_scratch
                for call in parsed
            ):
                names = [group.channel_of(call) for call in parsed]
                return self._log_and_launch(group, parsed, names, mode, task.site)
        return self.pass_through(group, calls, mode, IN_THREAD)

    def _before_device_barrier(self, group: LoggedGroup, device_ids: list[int]) -> None:
        """Wait for what NCCL's barrier would: the group's collectives and the current stream."""
        fabric = None if self.dispatcher is None else self.dispatcher.link.fabric
        if device_ids and isinstance(fabric, NcclFabric):
            fabric.device = torch.device("cuda", device_ids[0])
        self._wait_for_group(group.spec.key)
        if has_current_context():
            torch.cuda.current_stream().synchronize()

    def _wait_for_group(self, key: str) -> None:
        """Order the current stream after a group's NCCL collectives, for a call that gloo runs in NCCL's place."""
        if not torch.cuda.is_initialized() or _this_thread.is_scripts:
            return
        self.wait_for_device(f"{key}/cuda")
        if key in self._untracked_groups and (dispatcher := self.dispatcher) is not None:
            self._untracked_groups.discard(key)
            if (inner := dispatcher.link.inners.get(key)) is not None:
                inner.order_stream()

    def wait_for_device(self, channel: str | None = None) -> None:
        """Wait for the NCCL entries of one channel or all. No stream knows when their results will arrive.

        For direct collectives, only the current stream waits.
        """
        is_in_backward = torch._C._current_graph_task_id() >= 0  # on a GPU, that is another thread
        if threading.current_thread() is not threading.main_thread() and not is_in_backward:
            return
        self.unobserved.observe(channel)
        if channel is not None:
            self.direct.block_stream(channel)
        if not self.log.pending:
            return
        with self.log.lock:
            latest = [one.entries[-1] for one in self.log.channels.values() if one.completed < one.issued]
            chosen = [one for one in latest if channel in (None, one.channel.name)]
            works = [one.work for one in chosen if one.work is not None and one.call.device.type == "cuda"]
        for work in works:
            work.wait()

    # ---- direct ---------------------------------------------------------------------------------

    def _direct_link(
        self, group: LoggedGroup, calls: list[CollectiveCall], names: list[str], mode: Mode
    ) -> GenerationGroups | None:
        """Return the link on which to launch the calls directly, or None if they must be logged."""
        log, key = self.log, group.spec.key
        with log.lock:
            if not self.router.is_direct(calls, is_bucket=mode is Mode.BUCKET):
                return None
            while True:
                # Another member has them in its log, and may have their results.
                if (agreed := self.agreement) and any(
                    log.issued(one) < agreed.replayed(one) for one in names
                ):
                    return None
                if (link := self._ready_link(key)) is not None and not link.is_broken:
                    log.is_replayable = False
                    log.unlogged.update(names)
                    return link
                log.lock.wait(POLL_S)

    def _ready_link(self, key: str) -> GenerationGroups | None:
        """Return the link if a call on this group would follow all logged ones. Hold the log's lock."""
        if (ready := self.dispatcher) is not None and not ready.has_backlog and key in ready.link.inners:
            return ready.link
        self.check_recoverable()
        return None

    def await_link(self, key: str) -> GenerationGroups:
        """Wait until a call on this group would follow all logged ones. Hold the log's lock."""
        while (link := self._ready_link(key)) is None:
            self.log.lock.wait(POLL_S)
        return link

    def check_recoverable(self) -> None:
        """Raise RuntimeError after a failure that no generation will follow."""
        groups = self._groups
        if (groups.observing and groups.failed) or (groups.aborted and self.session.released):
            raise RuntimeError(groups.failed or "the other ranks have exited")

    def new_route(self, link: GenerationGroups, key: str, channel: str) -> DirectRoute:
        """Return the route of one of a group's channels."""
        return DirectRoute(
            link=link,
            group=key,
            channel=channel,
            inner=link.inners[key],
            recorder=link.recorders.get(key),
            block_caller=functools.partial(self._block_caller, link),
        )

    def _launch_direct(
        self,
        link: GenerationGroups,
        group: LoggedGroup,
        raw: list[RawCall],
        calls: list[CollectiveCall],
        names: list[str],
        mode: Mode,
    ) -> DirectWork:
        began_ns = time.monotonic_ns()
        key = group.spec.key
        route = self.new_route(link, key, names[0])
        observers: list[Callable[[], Any]] = []
        is_message = calls[0].name in MESSAGES
        has_own_communicator = is_message and mode is not Mode.BATCH and route.inner.has_pair_communicators
        if (pending := self._pending.get(key)) is None:
            if self.agreement is None and not is_message:
                self.routes[key] = route
        elif (earlier := pending.latest_of_script()) is not None and not has_own_communicator:
            observers.append(earlier.wait_quietly)  # NCCL would have completed it before this call
        for call in calls:
            if (result_key := None if mode is Mode.BUCKET else self._reserve(call)) is not None:
                observers.append(functools.partial(self._record_outputs, result_key, call))
            self.traffic.count(call)
        spent_ns = time.monotonic_ns() - began_ns
        if self.tap is not None:
            self.unobserved.observe_used_by(f"{key}/cuda", calls)  # the tap reads the inputs now
            for call, name in zip(calls, names, strict=True):
                on_result = self.tap.issued(name, call.name, call.sent)
                observers.append(functools.partial(on_result, call.outputs))
        handle = self._launch_tracked(route, raw, calls, observers, spent_ns, is_batch=mode is Mode.BATCH)
        if observers and is_synchronous(raw[-1][1]):
            handle.wait()
        return handle

    def _launch_on_route(self, route: DirectRoute, raw: RawCall, mode: Mode) -> DirectWork | None:
        """Launch an ordinary NCCL collective by the short path, or return None for any other call.

        A step may have thousands of these, so a test limits the number of function calls.
        """
        began_ns = time.monotonic_ns()
        name, arguments = raw
        groups = self._groups
        if mode is Mode.BATCH or name in MESSAGES or self.tap is not None or not self.log.retains:
            return None
        if not _this_thread.trains or groups.forked or groups.aborted or route.link.is_closed:
            return None
        match arguments:
            case ([Tensor() as sample, *_] | (Tensor() as sample), _, *_) if name != "recv_anysource":
                is_on_gpu = sample.is_cuda
            case _:
                return None
        # This is `is_capturing(sample)`, with one call less.
        if not is_on_gpu or torch.cuda.is_current_stream_capturing():
            return None
        call = CallSummary(name, arguments, nccl=True)
        groups.collectives += 1
        self._segment.collectives = groups.collectives
        # The route's first launch has added this key, so the readers of the counts need no lock against this.
        self.log.unlogged[route.channel] += 1
        self.traffic.count(call)
        observers: list[Callable[[], Any]] = []
        result_key = None if mode is Mode.BUCKET else self.results.key(name, call.output_bytes)
        if result_key is not None and self.results.reserve(result_key, call.output_bytes, call.outputs):
            observers = [functools.partial(self._record_outputs, result_key, call)]
        return self._launch_tracked(route, (raw,), (call,), observers, time.monotonic_ns() - began_ns)

    def _launch_tracked(
        self,
        route: DirectRoute,
        raw: Sequence[RawCall],
        calls: Sequence[CallSummary],
        observers: list[Callable[[], Any]],
        spent_ns: int,
        *,
        is_batch: bool = False,
    ) -> DirectWork:
        """Launch direct calls, and return the script's handle. `spent_ns` is the caller's share of the overhead."""
        try:
            work = route.inner.launch_batch(raw) if is_batch else route.inner.launch(raw[0], calls[0].device)
        except RuntimeError as error:
            route.on_launch_error(error)
        # The launch is no overhead: it waits for the GPU if the queue is full.
        launched_ns = time.monotonic_ns()
        positions: list[int] = []
        outputs: list[Tensor] = []
        for call in calls:
            outputs += call.inputs if call.name == "send" else call.outputs
            if route.recorder is not None:
                positions += [call.enter(route.recorder)]
        self.direct.add(route, work, calls[0].name, positions)
        if observers or route.channel in self.unobserved.handles:
            is_async = not is_synchronous(raw[-1][1])
            handle = self.unobserved.handle_of(route, work, outputs, observers, is_async=is_async)
        else:
            handle = DirectWork(work, outputs, (), route.block_caller)
        overhead.count_collective(spent_ns + time.monotonic_ns() - launched_ns)
        return handle

    def _record_outputs(self, key: Key, call: CallSummary) -> None:
        """Copy a result to the host. Within the allowance nothing waits for that before the next commit point."""
        is_pinned = self.results.is_within_allowance(key)
        buffer = torch.empty(call.output_bytes, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)
        result = Scratch.over(buffer, call.describe_outputs())
        for target, output in zip(result.tensors, call.outputs, strict=True):
            target.copy_(output.detach(), non_blocking=is_pinned)
        _record(self.results, key, result)

    def _block_caller(self, link: GenerationGroups, error: RuntimeError) -> NoReturn:
        """Keep the script from the outputs of a failed direct collective. The recovery ends this process."""
        link.fail(str(error))
        while not (self._groups.observing or self.session.released):
            time.sleep(POLL_S)
        raise error

    def reject(self, reason: str) -> NoReturn:
        """Give up the rank, because its script must not continue."""
        self.on_diverged(reason)
        raise RuntimeError(reason)

    # ---- logged ---------------------------------------------------------------------------------

    def _log_and_launch(
        self,
        group: LoggedGroup,
        calls: list[CollectiveCall],
        names: list[str],
        mode: Mode,
        task_site: SubmitSite | None = None,
    ) -> Any:
        log, batch = self.log, object() if mode is Mode.BATCH else None
        pairs = zip(calls, names, strict=True)
        entries = [self._entry(group, call, name, mode is Mode.BUCKET, batch) for call, name in pairs]
        works = [entry.work for entry in entries]
        mismatch = None
        with log.lock:
            for entry in entries:
                log.append(entry)
                if task_site is not None:
                    log.task_entries[entry] = task_site
                if self.agreement is not None and not mismatch:
                    mismatch = self.agreement.mismatch_reason(entry)
            dispatcher = self.dispatcher
            launches = not mismatch and dispatcher is not None and dispatcher.enqueue(entries)
        if mismatch:
            self.reject(mismatch)
        if launches and dispatcher is not None:
            dispatcher.launch(entries)
        for call, work in zip(calls, works, strict=True):
            assert work is not None
            if call.device.type == "cuda":
                self._pending.setdefault(group.spec.key, PendingResults(work)).add(work, work.result())
            # With this setting, a compiled graph finds the work by its output tensor.
            if _NATIVE._allow_inflight_collective_as_graph_input():
                for output in work.result():
                    _NATIVE._register_work(output, work)
        return _one_work(works)

    def _entry(
        self, group: LoggedGroup, call: CollectiveCall, name: str, of_reducer: bool, batch: object
    ) -> LoggedCollective:
        log, on_device = self.log, call.device.type == "cuda"
        for_reducer = of_reducer and not on_device  # an error of NCCL ends the process
        is_bucket = of_reducer and on_device and call.is_shared
        lends = for_reducer and call.is_shared and call.outputs[0].device == call.device
        work = PendingWork(
            call.inputs if call.name == "send" else call.outputs,
            # Only the training thread's waits tell which rank is a straggler.
            self._groups.waits if tasks.current() is None else WaitTimer(),
            self.is_recovering,
            device=next((one.device for one in call.outputs if one.is_cuda), None),
            early_future=is_bucket or not on_device or call.name in MESSAGES,
            for_reducer=for_reducer,
        )
        if call.name == "recv":
            work.source = call.peer
        elif call.options is not None and not on_device:  # gloo's own timeout would run during a recovery
            work.timeout_s = max(0.0, call.options.timeout.total_seconds())
            call.options.timeout = UNSET_TIMEOUT
        with log.lock:
            entry = LoggedCollective(
                log.channel(name), group.spec.key, call, work, lends=lends, is_bucket=is_bucket, batch=batch
            )
        if call.is_sparse:
            entry.inputs = Scratch(None, [one.detach().to(call.device, copy=True) for one in call.inputs])
        elif call.inputs and not (call.in_place and call.is_shared):  # those stay intact while it is pending
            entry.inputs = log.pool.take(call.input_shapes, call.device)
            copy_all(entry.inputs.tensors, call.inputs)
        if on_device:
            entry.ready = torch.cuda.current_stream(call.device).record_event()
        elif any(one.is_cuda for one in call.outputs):  # another thread will copy them to or from the host
            torch.cuda.current_stream(call.outputs[0].device).synchronize()
        entry.observers = self._observers(entry)
        return entry

    def _observers(self, entry: LoggedCollective) -> list[Callable[[Scratch], None]]:
        observers: list[Callable[[Scratch], None]] = []
        call = entry.call
        if (key := None if entry.lends or entry.is_bucket else self._reserve(call)) is not None:
            entry.is_reusable = False
            observers.append(functools.partial(_record, self.results, key))
        self.traffic.count(call)
        if self.tap is not None:
            done = self.tap.issued(entry.channel.name, call.name, call.sent)
            observers.append(lambda result: done(result.tensors))
        return observers

    def _reserve(self, call: CallSummary) -> Key | None:
        """Return the key under which to record the call's result for a warm-up, if any."""
        results, size_bytes = self.results, call.output_bytes
        key = results.key(call.name, size_bytes) if self.log.retains else None
        return key if key is not None and results.reserve(key, size_bytes, call.outputs) else None

    # ---- passed through -------------------------------------------------------------------------

    def pass_through(
        self, group: LoggedGroup, calls: list[RawCall], mode: Mode, problem: tuple[str, str] | None
    ) -> Any:
        """Run the calls on the script's own tensors, and return the backend's own work."""
        log, key = self.log, group.spec.key
        parsed = [
            CallSummary(name, arguments, nccl=group.spec.uses_nccl)
            for name, arguments in calls
            if problem is None or is_replayable(name)
        ]
        is_on_device = bool(parsed) and parsed[0].device.type == "cuda"
        if is_on_device:
            self.wait_for_logged(key)
        with log.lock:
            if is_on_device and problem is None:
                self._untracked_groups.add(key)
            elif is_on_device:
                log.is_replayable = False  # a later logged collective would not wait for this one
            if problem is None and self.counts_unlogged:
                for call in parsed:
                    channel = group.channel_of(call)
                    if channel in log.unlogged or len(log.unlogged) < MAX_COUNTED_CHANNELS:
                        log.unlogged[channel] += 1
            if problem is not None:
                self.has_untracked_work |= any(call.device.type == "cuda" for call in parsed)
                log.problems.setdefault(problem[0], Problem(calls[0][0], *problem))
            link = self.await_link(key)
            is_final = not log.retains and self.agreement is None
            link.note_unlogged(key, parsed, self.table.timeout_s(key) if is_final else None)
            inner = link.inners[key]
        if problem is None and mode is not Mode.BATCH and is_on_device:
            # PyTorch's C++ callers cannot take None from a group that is written in Python.
            return inner.launch_untracked(calls[0]) or ON_CURRENT_STREAM
        batched = isinstance(inner, NcclGroup) and mode is Mode.BATCH
        with inner.batch() if batched else contextlib.nullcontext():
            works = [getattr(inner, name)(*arguments) for name, arguments in calls]
        if isinstance(works[-1], DeviceWork):
            if is_synchronous(calls[-1][1]):
                works[-1].block_stream()
                return ON_CURRENT_STREAM
            return works[-1].native or works[-1]  # without a native work, `wait` raises the launch's error
        return _one_work(works)


def _record(results: WarmupResultCache, key: Any, result: Scratch) -> None:
    if result.buffer is not None:
        results.record(key, result.buffer)


def _one_work(works: list[Any]) -> Any:
    return works[0] if len(works) == 1 else BatchWork(works)


class _ThreadRole(ThreadLocal):
    """Who started the calling thread.

    Attributes:
        trains: It is the main thread, or one of autograd or gloo, which are dummy threads to Python.
        is_scripts: The script started it.
    """

    def __init__(self) -> None:
        super().__init__()
        thread = threading.current_thread()
        self.trains = thread is threading.main_thread() or isinstance(thread, threading._DummyThread)
        self.is_scripts = not (self.trains or thread.name.startswith("keepstep-"))


_this_thread = _ThreadRole()
