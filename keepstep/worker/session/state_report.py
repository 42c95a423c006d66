"""When and how a rank describes its state to the controller.

In a dry run (`keepstep replicas --ranks N script.py`) the rank then waits to be killed, so that no script
code runs after the second step.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING

from torch import Tensor

from keepstep import clock
from keepstep.core.replicas.table import PER_RANK
from keepstep.core.types import StatePart
from keepstep.wire.memory.shared_memory import Phase

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

ROUNDS = 4  # of a replica check, per period; each covers a fixed share of the names

MAX_NAMES = 24
SAMPLED_BYTES = 64 << 10

FINGERPRINT_STEP = 2
DRY_RUN_WAIT_S = 600.0


def is_due(step: int, recovering: bool) -> bool:
    """Return whether to report now: at FINGERPRINT_STEP, or on a later replacement once training has resumed.

    `step` counts from the checkpoint that the job started from, if any.
    """
    return step == FINGERPRINT_STEP or (step > FINGERPRINT_STEP and not recovering)


def is_dry_run() -> bool:
    """Return whether the job only runs until every rank has described its state."""
    return os.environ.get("KEEPSTEP_DRY_RUN") == "1"


def end_dry_run(session: Session) -> None:
    """In a dry run, wait to be killed."""
    if is_dry_run():
        session.segment.enter(Phase.WAITING)
        clock.sleep(DRY_RUN_WAIT_S)
        session.terminate("the dry run is over", status=0)


def state_part(
    replica_set: str,
    part: str,
    descriptions: Mapping[str, str],
    tensors: Mapping[str, Tensor],
    extra_bytes: Mapping[str, int] = {},
) -> StatePart:
    """Summarize one part. Its identity depends on the replica set and on the `descriptions` of its tensors."""
    hasher = hashlib.blake2b(b"" if part == PER_RANK else replica_set.encode(), digest_size=16)
    for name in sorted(descriptions):
        hasher.update(f"{name} {descriptions[name]}\n".encode())
    sizes = {name: tensor.nbytes for name, tensor in tensors.items()} | dict(extra_bytes)
    dtypes: Counter[str] = Counter()
    for tensor in tensors.values():
        dtypes[str(tensor.dtype).removeprefix("torch.")] += tensor.nbytes
    if extra_bytes:
        dtypes["other"] += sum(extra_bytes.values())
    largest = sorted(sizes, key=lambda name: (-sizes[name], name))[:MAX_NAMES]
    return StatePart(
        part=part,
        identity=hasher.hexdigest(),
        tensors=len(tensors),
        bytes=sum(sizes.values()),
        dtypes=dict(dtypes),
        largest={name[-200:]: sizes[name] for name in largest},
    )


def sample_ends(name: str, tensor: Tensor) -> dict[str, Tensor]:
    """Return the first and last SAMPLED_BYTES of a tensor, by name."""
    flat = tensor.reshape(-1)
    count = max(1, SAMPLED_BYTES // max(1, flat.element_size()))
    if flat.numel() <= 2 * count:
        return {name: flat}
    return {f"{name}/head": flat[:count], f"{name}/tail": flat[-count:]}
