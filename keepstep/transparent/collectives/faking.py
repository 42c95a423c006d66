"""The collectives of a warm-up or a drill, which has no peers."""

from __future__ import annotations

import sys
import traceback

import torch
from torch import Tensor

from keepstep.transparent.collectives.groups import LoggedGroup, Mode
from keepstep.transparent.collectives.operations.calls import CollectiveCall, is_replayable
from keepstep.transparent.collectives.operations.results import WarmupResultCache
from keepstep.transparent.collectives.operations.scratch import Scratch, adopt_all
from keepstep.transparent.collectives.tap import Tap
from keepstep.worker.groups import fake_collectives
from keepstep.worker.groups.call_forms import RawCall
from keepstep.worker.groups.work import DoneWork, flattened
from keepstep.worker.process.errors.error_origin import at_script_line


class _FakedWork(DoneWork):
    def __init__(self, outputs: list[Tensor], source: int) -> None:
        super().__init__(outputs)
        self._source = source

    def _source_rank(self) -> int:
        return self._source


def fake_collective(
    group: LoggedGroup, raw: RawCall, mode: Mode, results: WarmupResultCache, tap: Tap | None
) -> DoneWork:
    """Fill the outputs from the tap, from the recorded results, or as if all peers were copies of this rank."""
    name, arguments = raw
    size = group.size()
    rank = group.getRank()
    if not is_replayable(name):
        return _FakedWork(flattened(arguments[:1]), (rank + 1) % size)
    call = CollectiveCall(name, arguments, rank, nccl=group.spec.uses_nccl)
    if tap is not None and tap.answer(group.channel_of(call), name, call.sent, call.outputs):
        return DoneWork(call.outputs)
    key = None if mode is Mode.BUCKET else results.key(name, call.output_bytes)
    recorded = results.lookup(key)
    if recorded is not None and len(recorded) == call.output_bytes:
        buffer = torch.frombuffer(recorded, dtype=torch.uint8).clone()  # the copy is aligned
        saved = Scratch.over(buffer, call.output_shapes).tensors
        renaming = results.renaming
        if (
            renaming is not None
            and call.is_source
            and not torch.equal(call.outputs[0].cpu(), saved[0])
            and not _is_synchronizing_weights()
        ):
            renaming.overridden.append(at_script_line("a broadcast"))
        adopt_all(call.outputs, saved)
    elif not call.is_sparse:
        with torch.inference_mode():  # allows writing to any tensor, and `.data` hides that from autograd
            plain = call.arguments(
                [tensor.data for tensor in call.outputs], [tensor.data for tensor in call.inputs]
            )
            fake_collectives.fill_outputs(name, size, rank, plain)
    return DoneWork(call.outputs)


def _is_synchronizing_weights() -> bool:
    """Return whether DDP or FSDP broadcasts a model's weights. Without a seed, those differ in every setup."""
    return any(
        frame.f_code.co_name == "_sync_params_and_buffers"
        for frame, _ in traceback.walk_stack(sys._getframe())
    )
