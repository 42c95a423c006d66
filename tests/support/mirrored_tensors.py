"""A job of `tensor_ranks` whose rank 1 has a real mirror, from which its replacement is rebuilt."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from keepstep.core.types import Attempt, Lineage
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.mirroring.stash import Stash, stash_tensors, stashed_lineage
from keepstep.worker.mirror.mirror import ShardMirror
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.shard.shard import Shard
from tests.support.mirrors import MirrorNodes, mirror_nodes
from tests.support.tensor_ranks import SMALL, Job, Rank, Script


class MirroredJob(Job):
    """Only `lost` trains."""

    def __init__(self, nodes: MirrorNodes, script: type[Script], width: int, device: str) -> None:
        super().__init__(script, width, device)
        self._client, self._lineage = nodes.client(), Lineage()
        self.mirror = ShardMirror(
            self._client,
            lambda: Shard(self.lost.tensors.mirroring.mirrored_optimizers()),
            CODEC,
            collectives=lambda: 0,
            on_change=lambda coverage: None,
            timeout_s=60.0,
            resumes_script=True,
        )
        self.mirror.assign("node", 1, 0)
        self.lost.tensors.mirroring.set_mirrored(True)
        self.lost.session.store = None  # no other rank looks for replicas

    def train(self, steps: int) -> None:
        rank = self.lost
        while rank.step < steps:
            rank.segment()
            rank.capture()
            self._lineage = self._lineage.extend(Attempt(0, rank.step))
            optimizer, contents = rank.script.optimizer(rank.step), rank.tensors.mirroring.mirrored_contents()
            covered = self.mirror.log_update(self._lineage, optimizer, attachments=contents)
            assert covered or not rank.step, self.mirror.coverage
            rank.update()
            self.mirror.begin_step(self._lineage)

    def large_entries(self) -> set[tuple[str, int]]:
        """Return the key and serial number of the mirror's entries of more than 1 MiB."""
        assert self.mirror.flush()
        [reader] = self._client.lookup(1, None)
        reader.close()
        return {(one.key, one.serial) for one in reader.entries.values() if one.size_bytes > 1 << 20}

    def replace(self) -> Rank:
        assert self.mirror.flush()
        self.mirror.close()
        self.lost.segment()
        replacement = self.warm_up()
        replacement.session.store = None
        optimizer = replacement.script.optimizer(self.lost.snapshot.step)
        [reader] = self._client.lookup(1, None)
        with contextlib.closing(reader), replacement.running():
            source = MirrorSource(reader, self._lineage)
            replacement.tensors.restore.rebuild(source)
            optimizer.step()
            replacement.tensors.after_update(optimizer)
            assert source.why_inexact(replacement.tensors.mirroring.mirrored_optimizers()) is None
        replacement.session.machine.step_count = self.lost.step
        return replacement

    def replace_from_stash(self) -> tuple[Rank, str | None]:
        """Let `lost` run on and stash its tensors. Returns its successor, and why that may be inexact."""
        digest, session = self.mirror.digest, self.lost.session
        self.mirror.close()
        self.lost.segment()
        session.mirrors, session.identity.node, session.machine.lineage = self._client, "node", self._lineage
        stash_tensors(session, self.lost.tensors, 1, session.generation_number, digest)
        successor = self.warm_up()
        successor.session.store = None
        [reader] = self._client.lookup(1, None)
        with contextlib.closing(reader), successor.running():
            assert stashed_lineage(reader) == self._lineage
            stash = Stash(reader)
            assert successor.tensors.restore.receive_stored(stash) == []
        successor.session.machine.step_count = self.lost.step
        return successor, stash.why_inexact(successor.tensors.mirroring.mirrored_optimizers())


@contextlib.contextmanager
def mirrored_job(script: type[Script], width: int = SMALL, device: str = "cpu") -> Iterator[MirroredJob]:
    with mirror_nodes("node") as nodes:
        job = MirroredJob(nodes, script, width, device)
        with contextlib.closing(job.mirror):
            yield job
