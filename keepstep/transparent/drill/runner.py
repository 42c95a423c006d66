"""`DrillRunner`: takes over a rank from a drill's case, repeats the rank's steps, and compares."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn, cast

import torch
import torch._dynamo
from torch.optim import Optimizer

from keepstep.core.drill_budget import DrillScope
from keepstep.core.events.verification import DrillOutcome
from keepstep.core.repeated_step import StepComparison, compare_attempts
from keepstep.errors import KeepstepError
from keepstep.transparent import backward_loss, recapture, sandbox, step_values
from keepstep.transparent.capture import Captured, CommitPoint, ScriptState
from keepstep.transparent.collectives import Collectives
from keepstep.transparent.drill import case, mirror_copy, verdict
from keepstep.transparent.drill.observable import TENSOR_KINDS, observable_differences
from keepstep.transparent.drill.outcome import DrillReport, Reporter, causes, lacks_resources, log, of_error
from keepstep.transparent.drill.prediction import SEGMENT_COUNT
from keepstep.transparent.drill.recording import Player
from keepstep.transparent.loaders.copies import keeper
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.process import compiler_loading
from keepstep.transparent.process.collector import collect_before_comparison
from keepstep.transparent.records import CommitState, RecordCodec
from keepstep.transparent.sandbox.network.answers import adopt_folders, answer_log
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.snapshot import Difference, Heap, decode
from keepstep.transparent.takeover.sequence import StateSource, Takeover, TakeoverPhase
from keepstep.transparent.takeover.warmup import Restored, WarmUp
from keepstep.transparent.tensors import TensorState
from keepstep.wire.memory import background
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import Welcome
from keepstep.wire.transport.tls import TlsFiles
from keepstep.worker.backup.buffers import BufferClient
from keepstep.worker.mirror.rebuild import RebuildError
from keepstep.worker.process.connections.agent_client import AgentClient, Identity
from keepstep.worker.process.connections.peer_client import PeerDirectory
from keepstep.worker.process.devices import has_current_context
from keepstep.worker.process.errors.storage_errors import storage_error
from keepstep.worker.session.startup.joining import configure_nccl
from keepstep.worker.transfer import StateServer, TransferError

MAX_LOGGED = 200
_DIRECTORY_EVENTS = frozenset({"os.listdir", "os.scandir", "os.remove", "os.rename", "os.rmdir"})
MISSING_STATE = (
    "That points to state that no snapshot holds, such as a native library's or a clock, "
    "although a kernel that is not deterministic can also cause it"
)
KERNELS_OR_STATE = (
    "Kernels that are not deterministic can explain that, but so can state that no snapshot holds. "
    "With torch.use_deterministic_algorithms(True), a drill can tell"
)


@dataclasses.dataclass(frozen=True, slots=True)
class _NoAgent:
    welcome: Welcome

    def send(self, message: Any) -> bool:
        return False


class DrillSession(TransparentSession):
    """A session that warms up for ever. `welcome` is the rank's."""

    def __init__(self, identity: Identity, welcome: Welcome) -> None:
        self._welcome = welcome
        with tempfile.TemporaryDirectory(prefix="keepstep-drill-") as directory:  # the mappings outlive it
            path = os.path.join(directory, os.path.basename(identity.segment_path))
            WorkerSegment.create(path, identity.worker, record_bytes=1).close()
            super().__init__(dataclasses.replace(identity, segment_path=path))
        self.warming_up = True
        self.groups.set_state(warming_up=True)

    def _connect_to_agent(self) -> AgentClient:
        return cast(AgentClient, _NoAgent(self._welcome))


class DrillRunner(StateSource):
    """A `ScriptObserver` that repeats steps of `rank`, which serves them at `address`. It ends the process."""

    def __init__(
        self, backend: str | None, rank: int, address: str, reporter: Reporter, purpose: str
    ) -> None:
        self._purpose = purpose
        self._rank, self._reporter = rank, reporter
        self._identity = identity = Identity.from_environment()
        self._tls = TlsFiles.from_environment()
        self._began_ns = time.time_ns()
        self._case = self._download(address)
        self.record = self._case.first
        self._step_answers = adopt_folders(self._case.last.route.answers)
        self.has_tensors = purpose != case.CACHES
        self._cache_steps_left: int | None = None  # once a drill that fills caches has warmed up
        self._player: Player | None = None  # once the snapshot is restored
        self._process_values: verdict.ProcessValues | None = None
        self._in_script = self._met_later_files = False
        self._not_restored: list[Difference] = []
        self._other_inputs: list[str] = []
        self._step_comparisons: list[StepComparison] = []
        self._step = self.record.state.step
        log(f"rank {rank} has served commit point {self._step}")
        directory = PeerDirectory(identity, None if self._tls is None else self._tls.client())
        keeper.open(BufferClient(directory), rank, log)
        if self.has_tensors and self._case.plan.scope is not DrillScope.WARM_UP:
            keeper.preload(self.record.buffers)
        with self.handling_errors():
            session = DrillSession(identity, self._case.welcome)
            if "nccl" in backend.lower() if backend else torch.cuda.is_available():
                session.device_type = "cuda"
                configure_nccl(session)
            torch._dynamo.trace_rules.add("keepstep")
            tensors, collectives = TensorState(session), Collectives(session)
            self._script = ScriptState(Heap(tensors.storages), tensors, collectives)
            with contextlib.suppress(Exception):  # a spare reports that
                compiler_loading.load_compiler()  # as early as a spare, so that the drill covers it
            collectives.issuer.on_diverged = self._on_diverged
            recapture.attach(collectives.issuer)
            sandbox.load_history(self.record.route.files)
            self._takeover = Takeover(self._script, self)

    def _download(self, address: str) -> case.Case:
        identity, tls = self._identity, self._tls
        records = RecordCodec(identity.token, identity.job, self._rank)
        try:
            with background.unmarked(Path(identity.segment_path).parent, os.getpid()):
                return case.download(
                    address,
                    identity.token,
                    records,
                    None if tls is None else tls.client(),
                    purpose=self._purpose,
                )
        except (KeepstepError, OSError, MemoryError) as error:
            self._reporter.finish(DrillReport("skipped", f"no step of rank {self._rank} was copied: {error}"))

    # ---- the script's calls ---------------------------------------------------------------------

    def init_process_group(self, original: Callable[..., None], backend: str | None, **options: Any) -> None:
        """Create the default process group, which is never connected."""
        self._script.collectives.groups.init_process_group(original, backend, self._rank, **options)

    @property
    def tensor_state(self) -> TensorState:
        """The state that decides which calls of `step()` are commit points."""
        return self._script.tensors

    def unsupported(self, reason: str) -> None:
        """The rank reports this itself."""

    def before_update(self, point: CommitPoint) -> Restored | None:
        """Handle a commit point. Returns None if the update must be applied."""
        if self._takeover.phase is not TakeoverPhase.DONE:
            return self._takeover.before_update(point)
        with self.handling_errors():
            if self._cache_steps_left is not None:
                self._cache_steps_left -= 1
                if not self._cache_steps_left:
                    self._finish("cached", "")
                self._takeover.warm_up.arrive(point)
                return None
            assert self._player is not None
            self._step += 1
            self._script.collectives.await_tasks()
            is_last = self._step == self._case.last.state.step
            if is_last:
                collect_before_comparison()
            captured = self._script.capture(point, self._step)
            with self.handling_errors(as_replacement=False):
                self._compare_step(point.optimizer)
                if is_last:
                    self._player.check_exhausted()
                    self._compare(captured.state)
            self._script.tensors.before_update(point.optimizer)
            return None

    def after_update(self, optimizer: Optimizer) -> None:
        """End a commit point."""
        if self._player is None:
            self._takeover.after_update(optimizer)
            return
        with self.handling_errors():
            self._script.tensors.after_update(optimizer)
            step_values.recorder.begin_drilled_segment()

    def script_ended(self, *, succeeded: bool) -> None:
        """The script must not end before the comparison."""
        error = sys.exception()
        if self._player is None and succeeded:
            self._finish("unrestorable", sandbox.why_no_step())
        if self._player is None:
            outcome = of_error(error, "during the warm-up")
            self._finish(outcome.result, outcome.detail)
        outcome = of_error(error, "after the restore")
        if outcome.result == "crashed" and (succeeded or self._player.other_inputs):
            self._diverged("the script ended early" if succeeded else outcome.detail)
        self._met_later_files |= any(
            isinstance(cause, FileNotFoundError | FileExistsError) for cause in causes(error)
        )
        self._finish(outcome.result, outcome.detail)

    # ---- the takeover's source ------------------------------------------------------------------

    def choose_record(self, point: CommitPoint, captured: Captured, warm_up: WarmUp) -> None:
        """A case has one record to start from."""

    def end_warm_up(self) -> None:
        log("the warm-up has ended")
        if not self.has_tensors:
            # Later steps may compile other code than the first. They run with faked collectives.
            self._cache_steps_left = SEGMENT_COUNT
        elif self._case.plan.scope is DrillScope.WARM_UP:
            self._finish("warmed_up", self._case.plan.reason or "")
        else:
            # A verdict about the steps is final, whereas the user can put an input back.
            differences = sandbox.input_differences(self._rank, self.record.route.held_files)
            # The rank may have opened a kept file's path again in the steps that the drill repeats.
            kept = (f"the file {name} has changed" for name in differences.kept)
            self._other_inputs = [*differences.reported, *kept]
        sandbox.reveal()

    def load_tensors(self, optimizer: Optimizer) -> MirrorSource | None:
        for (module, name), reason in self._script.heap.abandoned.items():
            self._finish("failed", f"a replacement would lack {module}.{name}: {reason}")
        with self.handling_errors(as_replacement=False):
            self._check_restore()
        mirror = None
        if mirror_copy.is_copy(self._case.manifest):
            mirror = mirror_copy.source(self._case.manifest, self._case.tensors)
            self._script.tensors.restore.rebuild(mirror)
            log("the tensors are rebuilt from the rank's mirror")
        else:
            self._receive()
        self._case.tensors.clear()
        return mirror

    def resume(self, optimizer: Optimizer) -> None:
        with self.handling_errors(as_replacement=False):
            self._process_values = verdict.ProcessValues()
        sys.addaudithook(self._on_audit)
        answer_log.begin_drilled_steps(self._step_answers)
        self._player = self._script.collectives.issuer.tap = Player(self._case.calls, self._diverged)
        adopted = ", ".join(sorted(map(".".join, self._script.heap.adopted)))
        log(f"the snapshot is restored. Adopted library state: {adopted or 'none'}")
        if self._case.plan.scope is DrillScope.RESTORE:
            detail = self._case.plan.reason or ""
            if self._not_restored:  # only steps could show whether that matters
                detail += f". Right after the restore, it differs in {verdict.listed(self._not_restored)}"
            self._finish("restored", detail)
        backward_loss.recorder.is_recording = True
        step_values.recorder.begin_drilled_segment()

    def mark_inexact(self, reason: str) -> NoReturn:
        self._finish("failed", reason)

    # ---- comparing ------------------------------------------------------------------------------

    def _check_restore(self) -> None:
        """Compare the objects that the heap's own check leaves to their rules, before any step can change them."""
        found = observable_differences(decode(self.record.state.heap), self._script.heap.image())
        # The roots differ if the warm-up has imported a module that the rank has not.
        self._not_restored = [one for one in found if len(one.owners) > 1 and verdict.matters(one)]
        _log_differences("right after the restore", self._not_restored)

    def _receive(self) -> None:
        tls = None if self._tls is None else self._tls.server()
        with contextlib.closing(StateServer("127.0.0.1", self._identity.token, tls=tls)) as server:
            server.offer(case.START, self._case.manifest, self._case.tensors)
            self._script.tensors.restore.receive_from([server.address], case.START)

    def _compare_step(self, optimizer: Optimizer) -> None:
        """Compare the batches and losses of the segment that has ended. Its capture must have waited for the GPU."""
        step_values.recorder.end_segment(optimizer)
        theirs = self._case.values[self._step - self.record.state.step - 1]
        comparison = compare_attempts(theirs, step_values.recorder.ended) or StepComparison()
        log(f"step {self._step}: {comparison}")
        self._step_comparisons.append(comparison)

    def _compare(self, ours: CommitState) -> NoReturn:
        log("the steps are repeated")
        theirs = self._case.last.state
        if ours.site != theirs.site:
            self._diverged("it reached another call of optimizer.step() than the rank")
        found = observable_differences(decode(theirs.heap), decode(ours.heap), (theirs.tensors, ours.tensors))
        assert self._player is not None and self._process_values is not None
        self._process_values.close()
        mattering: list[Difference] = []
        harmless: list[Difference] = []
        for difference in found:
            is_real = verdict.matters(difference, self._process_values.explains)
            (mattering if is_real else harmless).append(difference)
        _log_differences("differs", mattering)
        _log_differences("may differ", harmless)
        if self._player.other_inputs or any(difference.kind in TENSOR_KINDS for difference in mattering):
            how = f"it differs from the rank in {verdict.listed(mattering)}" if mattering else ""
            evidence = verdict.why_not_kernels(
                mattering, self._step_comparisons, has_other_inputs=bool(self._player.other_inputs)
            )
            self._diverged("; ".join(filter(None, [how, evidence])), only_floats=evidence is None)
        if mattering:
            self._finish(
                "failed",
                f"after the restore, its tensors equal the rank's, but it differs in {verdict.listed(mattering)}. "
                "That state comes from something that no snapshot holds, such as a native library",
            )
        self._finish("passed", "")

    def _on_audit(self, event: str, arguments: object) -> None:
        if (
            event in _DIRECTORY_EVENTS
            and self._in_script
            and threading.current_thread() is threading.main_thread()
        ):
            frames = traceback.walk_stack(sys._getframe())
            self._met_later_files |= not any(
                "<frozen importlib" in frame.f_code.co_filename for frame, _ in frames
            )

    def _on_diverged(self, how: str) -> NoReturn:
        if self._player is None:
            self._finish("unrestorable", how)
        self._diverged(how)

    def _diverged(self, how: str, *, only_floats: bool = False) -> NoReturn:
        """Report that the steps gave other results than on the rank. With `only_floats`, kernels may be the cause."""
        assert self._player is not None
        op = self._player.other_inputs
        how = ", and ".join(filter(None, [op and f"it computed other inputs for {op}", how]))
        if self._not_restored:
            wrong = verdict.listed(self._not_restored)
            self._finish(
                "failed", f"right after the restore, it differs from the rank in {wrong}; then {how}"
            )
        if only_floats:
            self._finish("floats_differ", f"{how}. {KERNELS_OR_STATE}")
        self._finish("unrepeatable", f"{how}. {MISSING_STATE}")

    def _finish(self, result: DrillOutcome, detail: str) -> NoReturn:
        if self._cache_steps_left is not None:
            result = "cached"  # a step without the rank's tensors may fail, which says nothing about the rank
        if self._other_inputs and result in ("failed", "unrepeatable", "floats_differ"):
            result, detail = "skipped", self._other_inputs[0]
        # Unlike a replacement, a drill repeats steps long after the rank, which has gone on changing its files.
        if self._player is not None and sandbox.read_after_change(self._began_ns):
            self._met_later_files = True
        may_be_files = result in ("failed", "unrepeatable", "crashed", "storage_failed")
        # A GPU's default kernels seldom repeat, so such a drill would be tried again for as long as the job runs.
        may_be_files |= result == "floats_differ" and not has_current_context()
        if self._met_later_files and may_be_files and not self._not_restored:
            result, detail = (
                "skipped",
                f"its steps use files that the rank may have changed since ({detail.split('. ')[0]})",
            )
        log(f"{result}: {detail}" if detail else result)
        self._reporter.finish(
            DrillReport(result, detail, self.record.state.step, self._case.plan.segment_kinds)
        )

    @contextlib.contextmanager
    def handling_errors(self, *, as_replacement: bool = True) -> Iterator[None]:
        """End the drill on an exception. One in code that no replacement runs says nothing about the rank."""
        self._in_script = False
        try:
            yield
            self._in_script = as_replacement  # the other blocks are nested
        except Exception as error:
            traceback.print_exc()
            if isinstance(error, RestoreError | RebuildError):
                source = "its mirror" if isinstance(error, RebuildError) else "its snapshot"
                detail = f"{source} of step {self.record.state.step} cannot be restored: {error}"
                # A file may have changed since, so that another drill gets further.
                is_certain = not any(isinstance(cause, OSError) for cause in causes(error))
                result: DrillOutcome = "unrestorable" if is_certain else "crashed"
                if storage_error(error):
                    result = "storage_failed"
            else:
                result, detail = "crashed", f"Keepstep raised {error!r}"
            # The tensors are copied within this process, which a replacement does not do either.
            counts = as_replacement and not (lacks_resources(error) or isinstance(error, TransferError))
            self._finish(result if counts else "skipped", detail)


def _log_differences(heading: str, differences: Sequence[Difference]) -> None:
    for difference in differences[:MAX_LOGGED]:
        log(f"{heading}: {difference.path} is {difference.right!r:.80}, not {difference.left!r:.80}")
    if len(differences) > MAX_LOGGED:
        log(f"{heading}: {len(differences) - MAX_LOGGED} more")
