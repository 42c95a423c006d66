"""The requirements for a restorable `StreamingDataset`, and the report of one that does not meet them."""

from __future__ import annotations

from typing import Any

from keepstep.transparent.snapshot import SnapshotRule, UncopyableError, register_rule

MODULE = "streaming.base.dataset"
VERSION = "0.13"
# A subclass that overrides one of these depends on how the library iterates.
INTERNALS = (
    *("_each_sample_id", "_get_work", "_prepare_thread", "_ready_thread", "_resume_incr_epoch"),
    *("prepare_shard", "resample_streams"),
)
_REQUIREMENTS = (
    f"Use mosaicml-streaming {VERSION} without cache_limit, create the dataset after init_process_group with the "
    "same arguments on all ranks, and do not override how it samples or prepares shards."
)


class _NodeMemoryRule(SnapshotRule):
    def capture(self, obj: Any) -> object:
        raise UncopyableError(
            "this StreamingDataset shares its state with the node's other ranks", _REQUIREMENTS
        )


def declare() -> None:
    register_rule("streaming.base.shared.memory.SharedMemory", _NodeMemoryRule())
