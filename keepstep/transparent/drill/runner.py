"""Drives the script in a drill: warms up like a replacement, restores the rank's snapshot, and compares."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
import traceback
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import torch
import torch._dynamo
from torch.optim import Optimizer

from keepstep.errors import KeepstepError
from keepstep.redundancy.rebuild import RebuildError
from keepstep.trainer.recovery.joining import configure_nccl
from keepstep.trainer.runtime import priority
from keepstep.trainer.runtime.agent_client import Identity
from keepstep.transfer import StateServer
from keepstep.transparent import loaders, sandbox
from keepstep.transparent.capture import CommitPoint, ScriptState
from keepstep.transparent.collectives import Collectives
from keepstep.transparent.drill import case, mirror_copy, verdict
from keepstep.transparent.drill.outcome import Outcome, Reporter
from keepstep.transparent.drill.session import DrillSession
from keepstep.transparent.drill.tape import Player
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.records import RecordCodec, SavedState
from keepstep.transparent.snapshot import Heap, compare, decode
from keepstep.transparent.tensors import TensorState
from keepstep.transparent.warmup import Restored, WarmUp
from keepstep.wire.tls import TlsFiles

MAX_LISTED = 3
HIDDEN_STATE = (
    "The script depends on something outside its snapshot, such as a clock or a native library's state"
)
NONDETERMINISTIC = (
    "Some GPU kernels are not deterministic: call torch.use_deterministic_algorithms(True). Otherwise the script "
    "depends on something outside its snapshot"
)


def _log(text: str) -> None:
    os.write(2, f"keepstep [drill, {time.process_time():.1f} s of CPU]: {text}\n".encode(errors="replace"))


class Drill:
    """A `ScriptObserver` that repeats steps of `rank`, which serves them at `address`. It ends the process."""

    def __init__(self, backend: str | None, rank: int, address: str, reporter: Reporter) -> None:
        self._rank, self._reporter = rank, reporter
        self._identity = identity = Identity.from_environment()
        self._tls = TlsFiles.from_environment()
        self._case = self._download(address)
        self._player: Player | None = None  # once the snapshot is restored
        self._rebuilding: MirrorSource | None = None  # until the update that completes a rebuild
        self._step = self._case.first.state.step
        _log(f"rank {rank} has served commit point {self._step}")
        with self._guarded():
            session = DrillSession(identity, self._case.welcome)
            if "nccl" in backend.lower() if backend else torch.cuda.is_available():
                session.device_type = "cuda"
                configure_nccl(session)
            torch._dynamo.trace_rules.add("keepstep")
            tensors, collectives = TensorState(session), Collectives(session)
            self._script = ScriptState(Heap(tensors), tensors, collectives)
            self._warm_up = WarmUp(self._script)
            collectives.on_diverged = self._fail
            sandbox.load_history(self._case.first.route.files)
            collectives.load_results(self._case.first.route.setup_results)

    def _download(self, address: str) -> case.Case:
        identity, tls = self._identity, self._tls
        records = RecordCodec(identity.token, identity.job, self._rank)
        priority.restore_priority()  # the rank waits for the copy
        try:
            return case.download(address, identity.token, records, None if tls is None else tls.client())
        except (KeepstepError, OSError) as error:
            self._reporter.finish(Outcome("skipped", f"rank {self._rank} served no step: {error}"))
        finally:
            priority.deprioritize()

    # ---- the script's calls ---------------------------------------------------------------------

    def init_process_group(self, original: Callable[..., None], backend: str | None, **options: Any) -> None:
        """Create the default process group, which is never connected."""
        self._script.collectives.init_process_group(original, backend, self._rank, **options)

    def is_commit_point(self, optimizer: Optimizer) -> bool:
        """Return whether the optimizer's steps are commit points."""
        return self._script.tensors.is_commit_point(optimizer)

    def unsupported(self, reason: str) -> None:
        """The rank reports this itself."""

    def before_update(self, point: CommitPoint) -> Restored | None:
        """Handle a commit point. Returns None if the update must be applied."""
        with self._guarded():
            if self._player is None:
                self._warm_up.arrive(point)
                if self._warm_up.obstacles(self._case.first.state):
                    return self._warm_up.continue_towards(point, self._case.first)
                return self._restore(point)
            self._step += 1
            captured = self._script.capture(point, self._step)
            if self._step == self._case.last.state.step:
                self._player.check_exhausted()
                self._compare(captured.state)
            self._script.tensors.before_update(point.optimizer)
            return None

    def after_update(self, optimizer: Optimizer) -> None:
        """End a commit point."""
        if self._player is not None:
            with self._guarded():
                self._script.tensors.after_update(optimizer)
                source, self._rebuilding = self._rebuilding, None
                if source is not None and (
                    inexact := source.verify(self._script.tensors.mirrored_optimizers())
                ):
                    self._fail(inexact)

    def script_ended(self, *, succeeded: bool) -> None:
        """The script must not end before the comparison."""
        if self._player is not None:
            self._fail(
                "the script ended after the restore" if succeeded else "the restored script raised an error"
            )
        # As for a replacement, an error in the warm-up may be temporary: a file was being written, for example.
        if succeeded:
            self._fail("the script ended during the warm-up")
        self._reporter.finish(Outcome("skipped", "the script raised an error during the warm-up"))

    # ---- restoring and comparing ----------------------------------------------------------------

    def _restore(self, point: CommitPoint) -> Restored:
        _log("the warm-up has ended")
        sandbox.reveal()
        restored = self._warm_up.restore(point, self._case.first.state)
        for (module, name), reason in self._script.heap.abandoned.items():
            self._fail(f"{module}.{name} cannot be restored: {reason}")
        if mirror_copy.is_copy(self._case.manifest):
            self._rebuilding = mirror_copy.source(self._case.manifest, self._case.tensors)
            self._script.tensors.rebuild(self._rebuilding)
            _log("the tensors are rebuilt from the rank's mirror")
        else:
            self._receive()
        self._case.tensors.clear()
        if inexact := loaders.after_restore():
            self._fail(inexact)
        self._player = self._script.collectives.tap = Player(self._case.calls, self._diverged)
        adopted = ", ".join(sorted(map(".".join, self._script.heap.adopted)))
        _log(f"the snapshot is restored. Adopted library state: {adopted or 'none'}")
        return dataclasses.replace(restored, update_due=self._rebuilding is not None)

    def _receive(self) -> None:
        tls = None if self._tls is None else self._tls.server()
        with contextlib.closing(StateServer("127.0.0.1", self._identity.token, tls=tls)) as server:
            server.offer(case.START, self._case.manifest, self._case.tensors)
            self._script.tensors.receive_from([server.address], case.START)

    def _compare(self, ours: SavedState) -> NoReturn:
        _log("the steps are repeated")
        theirs = self._case.last.state
        if ours.site != theirs.site:
            self._diverged("it reached another call of optimizer.step() than the rank")
        differences = compare(decode(theirs.heap), decode(ours.heap))
        for one in differences:
            _log(f"{one.path} is {one.right!r:.80}, not {one.left!r:.80}")
        paths = [one.path for one in differences if verdict.matters(one)]
        paths += self._script.tensors.differences(theirs.tensors, ours.tensors)
        if paths:
            listed = ", ".join(list(dict.fromkeys(paths))[:MAX_LISTED])
            self._diverged(f"it differs from the rank in {listed}")
        self._finish("passed", "")

    def _diverged(self, how: str) -> NoReturn:
        uncertain = torch.cuda.is_initialized() and not torch.are_deterministic_algorithms_enabled()
        self._fail(f"after the restore, {how}. {NONDETERMINISTIC if uncertain else HIDDEN_STATE}")

    def _fail(self, reason: str) -> NoReturn:
        self._finish("failed", reason)

    def _finish(self, result: Any, detail: str) -> NoReturn:
        self._reporter.finish(Outcome(result, detail, self._case.first.state.step))

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            yield
        except RestoreError as error:
            self._fail(f"the snapshot cannot be restored: {error}")
        except RebuildError as error:
            self._fail(f"the rank cannot be rebuilt from its mirror: {error}")
        except Exception as error:
            traceback.print_exc()
            self._finish("skipped", f"the drill raised {type(error).__name__}: {error}")
