"""Rebuild a shard from its mirror, on the replacement's own device, and check the result."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from keepstep.core.types import Lineage
from keepstep.errors import KeepstepError
from keepstep.worker.mirror import fingerprints
from keepstep.worker.mirror.fingerprints import Fingerprints, fingerprints_of
from keepstep.worker.mirror.rebuild_plans import Findings, LoggedUpdate, RebuildPlan, read_index
from keepstep.worker.mirror.replay import apply_update, guard_draws, is_elementwise
from keepstep.worker.mirror.shard import structure
from keepstep.worker.mirror.shard.distribution import Sharding, as_gradient, empty_part, part_shape
from keepstep.worker.mirror.shard.shard import Codec, Shard, ShardContents, local
from keepstep.worker.mirror.transport import entries
from keepstep.worker.mirror.transport.client import MirrorError, MirrorReader
from keepstep.worker.mirror.transport.reader import EntryPipeline


class RebuildError(KeepstepError):
    """A rebuild failed, and the shard's state is invalid. With `lasting`, the same mirror would fail again."""

    def __init__(self, reason: str, *, lasting: bool = True) -> None:
        super().__init__(reason)
        self.lasting = lasting


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """The result of a rebuild.

    Attributes:
        extra: What the rank gave to `begin_step` for this step, or None if it did not get that far.
        inexact: Why the state may differ from the lost one, or "".
        updates: The number of replayed updates.
        verify: After `before_update`, call this once the script's optimizer has stepped. It returns how the
            result differs from the lost rank's, or None if it does not or that rank never finished the update.
    """

    extra: bytes | None
    inexact: str
    updates: int
    read_bytes: int
    verify: Callable[[Shard], str | None]
    node: str
    findings: Findings
    rebuild_plan: RebuildPlan
    digest: str  # of the state; empty if the last update is left to the caller

    def continues(self, rebuild_plan: RebuildPlan, digest: str) -> bool:
        """Return whether `rebuild_plan`, for which no result is known, leads to the state with this digest."""
        return rebuild_plan == self.rebuild_plan and not rebuild_plan.state and self.digest in ("", digest)


def reachable(reader: MirrorReader) -> dict[Lineage, bool]:
    """Return the lineages that a mirror can rebuild, and for each whether the rank had finished its step."""
    return {rebuild_plan.lineage: bool(rebuild_plan.state) for rebuild_plan in read_index(reader.entries)[0]}


def extras(reader: MirrorReader, lineage: Lineage, codec: Codec) -> tuple[bytes | None, bytes | None]:
    """Return what the rank gave to `begin_step` for `lineage`, or else what it gave to `log_update`.

    Raises:
        MirrorError: If the mirror cannot be read.
    """
    for rebuild_plan in read_index(reader.entries)[0]:
        if rebuild_plan.lineage == lineage and rebuild_plan.state:
            return codec.decode(bytes(reader.read(rebuild_plan.state)))[2], None
        if rebuild_plan.lineage == lineage and rebuild_plan.updates:
            return None, codec.decode(bytes(reader.read(rebuild_plan.updates[-1].settings)))[1]
    return None, None


def rebuild(
    reader: MirrorReader, lineage: Lineage, shard: Shard, codec: Codec, *, before_update: bool = False
) -> Rebuilt:
    """Bring the shard to `lineage`, in place. No hook runs, and hyperparameters and random state are unchanged.

    The whole state is compared with the lost rank's checksums: after the last update if the rank lived to send
    those, and otherwise before it.

    Args:
        before_update: Stop before the last update and set its gradients. The mirror must have been written
            with `resumes_script`.

    Raises:
        RebuildError: If the mirror cannot be read, does not fit the shard, or leads to other checksums.
    """
    rebuild_plan, findings = _find(reader, lineage)
    with _reading(reader):
        return _Replay(reader, rebuild_plan, shard, codec).run(findings, before_update=before_update)


def rebuild_copy(
    reader: MirrorReader, lineage: Lineage, like: Shard, codec: Codec, *, before_update: bool = False
) -> tuple[Shard, Rebuilt]:
    """Like `rebuild`, but into new plain tensors, so that a rank can rebuild another rank's shard.

    `like` is not changed. It provides the device, and optimizers with the same names and classes.
    """
    rebuild_plan, _ = _find(reader, lineage)
    with _reading(reader):
        description = codec.decode(bytes(reader.read(rebuild_plan.state or rebuild_plan.updates[-1].state)))[
            0
        ]
        device = next((local(one).device for one in like.tensors.values()), torch.device("cpu"))
        shard = structure.scratch_shard(structure.expand(description), like, device)
    return shard, rebuild(reader, lineage, shard, codec, before_update=before_update)


def _find(reader: MirrorReader, lineage: Lineage) -> tuple[RebuildPlan, Findings]:
    rebuild_plans, findings = read_index(reader.entries)
    for rebuild_plan in rebuild_plans:
        if rebuild_plan.lineage == lineage:
            return rebuild_plan, findings
    raise RebuildError(f"the mirror on {reader.node} does not reach step {lineage.step}")


@contextlib.contextmanager
def _reading(reader: MirrorReader) -> Iterator[None]:
    try:
        with torch.no_grad():
            yield
    except RebuildError:
        raise
    except MirrorError as error:
        raise RebuildError(str(error), lasting=error.corrupt) from error
    except Exception as error:  # also from the optimizer's own code
        raise RebuildError(f"cannot replay the mirror on {reader.node}: {error}") from error


class _Replay:
    """Replays all groups together, from the oldest base on.

    A tensor that is split over several groups is updated as a whole, as on the lost rank, so the same kernels
    see the same shapes. Its elements are meaningless until the replay reaches their base and overwrites them.
    """

    def __init__(self, reader: MirrorReader, rebuild_plan: RebuildPlan, shard: Shard, codec: Codec) -> None:
        self._reader = reader
        self._rebuild_plan = rebuild_plan
        self._shard = shard
        self._codec = codec
        self._contents = shard.contents()
        self._bases = sorted(rebuild_plan.bases.values(), reverse=True)
        self._read_bytes = 0
        self._gradient_buffers: dict[str, Tensor] = {}
        pinned = any(tensor.is_cuda for tensor in self._contents.tensors.values())
        self._pipeline = EntryPipeline(reader, pinned=pinned)

    def run(self, findings: Findings, *, before_update: bool) -> Rebuilt:
        rebuild_plan, contents = self._rebuild_plan, self._contents
        if before_update:  # the present gradients are replaced anyway
            self._gradient_buffers = _reusable_gradients(self._shard, contents)
        updates = list(rebuild_plan.updates)
        last = updates.pop() if before_update or not rebuild_plan.state else None
        if last is not None and last.step + 1 != rebuild_plan.lineage.step:
            raise RebuildError(
                f"the mirror does not hold the update that leads to step {rebuild_plan.lineage.step}"
            )
        for update in updates:
            self._enter(update.step, update.state)
            self._apply(update)
        step, key = (
            (rebuild_plan.lineage.step, rebuild_plan.state) if last is None else (last.step, last.state)
        )
        described, expected, extra = self._enter(step, key)
        if last is not None and before_update:
            # This comes before the comparison, because it overwrites memory that the optimizer has seen.
            self._set_gradients(last)
        if different := _first_difference(contents, expected, self._codec):
            raise RebuildError(f"the replay does not reproduce the checksum of {different} at step {step}")
        digest, inexact, result = fingerprints.digest(expected), "", None
        if last is not None and before_update:
            digest, result = "", self._value(rebuild_plan.state)[1] if rebuild_plan.state else None
        elif last is not None:
            if unverified := [owner for owner in self._apply(last) if owner not in findings.verified]:
                inexact = f"no replay of {unverified[0]} had been verified yet"
            digest = fingerprints.digest(fingerprints_of(contents, self._codec))
        structure.install(self._shard, contents, described)
        codec = self._codec

        def verify(shard: Shard) -> str | None:
            name = None if result is None else _first_difference(shard.contents(), result, codec)
            return f"the repeated update gave another result for {name}" if name else None

        return Rebuilt(
            extra=extra if last is None else None,
            inexact=inexact,
            updates=len(rebuild_plan.updates) - before_update,
            read_bytes=self._read_bytes,
            verify=verify,
            node=self._reader.node,
            findings=findings,
            rebuild_plan=rebuild_plan,
            digest=digest,
        )

    def _enter(self, step: int, state_key: str) -> Any:
        """Take on the scalars of a step, and load the bases that were taken up to then."""
        description, expected, extra = self._value(state_key)
        described = structure.expand(description)
        structure.conform(self._contents, described)
        keys = []
        while self._bases and self._bases[-1][0] <= step:
            keys.append(self._bases.pop()[1])

        def load(entry: Tensor) -> None:
            for part in entries.parse(entry):
                _write(self._contents.at(part.address), part.start, part.values)

        self._read_each(keys, load)
        return described, expected, extra

    def _apply(self, update: LoggedUpdate) -> list[str]:
        """Replay an update, and return the optimizers that stepped."""
        if not update.replayable:
            raise RebuildError(
                f"the update of step {update.step} can be applied only by the script's optimizer"
            )
        gradients = self._gradients(
            update, shardings={}
        )  # an update with unusual gradients is not replayable
        steps = self._value(update.settings)[0]
        draws = guard_draws(self._contents)
        for owner, settings in steps:
            own = {name: gradients[name] for name in self._shard.parameters[owner] if name in gradients}
            apply_update(self._shard, owner, self._contents, self._codec.decode(settings), own)
        draws.undo(has_surely_drawn=False)
        # New pages on the host cost more than the copy into them. But an unknown optimizer may keep a gradient.
        if all(map(is_elementwise, self._shard.optimizers.values())):
            self._gradient_buffers |= {name: values for name, values in gradients.items() if values.is_cpu}
        else:
            self._copy_kept_gradients()
        return [owner for owner, _ in steps]

    def _copy_kept_gradients(self) -> None:
        """Move optimizer state out of the memory that the next gradients will overwrite."""
        for name, buffer in self._gradient_buffers.items():
            address = buffer.untyped_storage().data_ptr()
            for state in self._contents.states[name].values():
                for key, value in state.items():
                    is_dense = isinstance(value, Tensor) and value.layout is torch.strided
                    if is_dense and value.untyped_storage().data_ptr() == address:
                        state[key] = value.clone()

    def _gradients(self, update: LoggedUpdate, shardings: Mapping[str, Sharding]) -> dict[str, Tensor]:
        """Return an update's gradients. The elements of a group whose base is newer are zeros."""
        gradients: dict[str, Tensor] = {}
        filled: dict[str, int] = {}  # the number of leading elements that are set
        logged = [update.gradients[group] for group in sorted(update.gradients)]
        factors = (factor for _, factor in logged)

        def load(entry: Tensor) -> None:
            factor = next(factors)
            for part in entries.parse(entry):
                name = part.address[0]
                if name not in gradients:
                    gradients[name] = self._empty_gradient(name, shardings.get(name), part.values.dtype)
                    filled[name] = 0
                _clear(gradients[name], filled[name], part.start)
                _write(gradients[name], part.start, part.values, factor)
                filled[name] = max(filled[name], part.start + part.values.numel())

        self._read_each([key for key, _ in logged], load)
        for name, gradient in gradients.items():
            _clear(gradient, filled[name], gradient.numel())
        return gradients

    def _empty_gradient(self, name: str, sharding: Sharding | None, dtype: torch.dtype) -> Tensor:
        parameter = self._contents.tensors[name]
        buffer = self._gradient_buffers.get(name)
        if buffer is not None and (buffer.dtype, list(buffer.shape)) == (
            dtype,
            part_shape(parameter, sharding),
        ):
            return buffer
        return empty_part(parameter, sharding, dtype)

    def _set_gradients(self, update: LoggedUpdate) -> None:
        # The checkpoints of releases up to 0.6.0 have no shardings.
        _, _, *recorded = self._value(update.settings)
        shardings = recorded[0] if recorded else {}
        parts = self._gradients(update, shardings)
        for name in self._shard.names.values():
            parameter = self._shard.tensors[name]
            parameter.grad = (
                as_gradient(parts[name], parameter, shardings.get(name)) if name in parts else None
            )

    def _value(self, key: str) -> Any:
        data = self._reader.read(key)
        self._read_bytes += len(data)
        return self._codec.decode(bytes(data))

    def _read_each(self, keys: list[str], load: Callable[[Tensor], None]) -> None:
        self._pipeline.read_each(keys, load)
        self._read_bytes += sum(self._reader.entries[key].size_bytes for key in keys)


def _reusable_gradients(shard: Shard, contents: ShardContents) -> dict[str, Tensor]:
    """Return the gradients whose memory a replay can use. A full GPU has no room for a second set."""
    by_address = {}  # two parameters may share a gradient
    for name in shard.names.values():
        tensor = contents.tensors[name]
        gradient = shard.gradient(name) if tensor.is_cuda else None
        if gradient is None or not gradient.untyped_storage().nbytes():
            continue
        is_like_new = (
            gradient.stride() == tensor.stride()
            if gradient.shape == tensor.shape
            else gradient.is_contiguous()
        )
        if is_like_new and gradient.device == tensor.device:
            by_address[gradient.data_ptr()] = (name, gradient)
    return dict(by_address.values())


def _write(tensor: Tensor, start: int, values: Tensor, factor: float = 1.0) -> None:
    """Copy `values` from the host. They are `scaled` on the tensor's device, as in the lost rank's check."""
    elements = tensor.contiguous().view(-1)
    written = elements[start : start + values.numel()].copy_(values)
    if factor != 1.0:
        written.mul_(factor)
    if not tensor.is_contiguous():
        tensor.copy_(elements.view(tensor.shape))


def _clear(tensor: Tensor, start: int, stop: int) -> None:
    if start < stop:
        _write(tensor, start, tensor.new_zeros(1).expand(stop - start))


def _first_difference(contents: ShardContents, expected: Fingerprints, codec: Codec) -> str | None:
    """Return a name whose fingerprint is not the expected one, or None."""
    found = fingerprints_of(contents, codec)
    return next(iter(fingerprints.differences(found, expected)), None)
