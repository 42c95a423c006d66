"""`StateMirroring`: the part of `TensorState` that tells a rank's mirror what to hold."""

from __future__ import annotations

from torch import Tensor
from torch.optim import Optimizer

from keepstep import gpu_waits
from keepstep.transparent.tensors.division import mirrored_optimizers
from keepstep.transparent.tensors.state_part import TensorStatePart


class StateMirroring(TensorStatePart):
    """Divides the tensors between the snapshot and the mirror.

    Methods run on the training thread, or while it waits, unless noted.
    """

    def exceeds_replica(self) -> bool:
        """Before a capture, return whether tensors that no replica holds have exceeded the last snapshot."""
        return self._capturer.compare()

    @property
    def is_mirrored(self) -> bool:
        """Whether the last snapshot that was taken or restored holds what a mirror lacks."""
        return self._capturer.mirrored

    def set_mirrored(self, mirrored: bool) -> None:
        """Say whether the coming snapshots must hold what a mirror lacks."""
        self._capturer.mirrored = mirrored

    def was_captured_for_mirror(self) -> bool:
        """Return whether the last capture has divided the tensors between the snapshot and a mirror."""
        capture = self._capturer.current
        return capture is not None and capture.division is not None

    def why_not_mirrorable(self) -> str | None:
        """Return why a mirror cannot complete the last capture, which must have been taken for one."""
        capture = self._capturer.current
        assert capture is not None and capture.division is not None
        return capture.division.obstacle or None

    def mirrored_optimizers(self) -> dict[str, Optimizer]:
        """Return the optimizers whose parameters and state a mirror must hold, by name."""
        return mirrored_optimizers(self._commit_points.alive())

    def mirrored_contents(self) -> dict[str, Tensor]:
        """After a capture, return the other storages that a mirror must hold, by fingerprint."""
        shared = set(() if self._capturer.current is None else self._capturer.current.shared)
        return {name: data for name, data in self._served.slots.contents().items() if name not in shared}

    def captured_for_peers(self) -> dict[str, Tensor]:
        """Between a capture and its update, return the storages that other ranks' mirrors may lack, by fingerprint."""
        with gpu_waits.watched(), self._served.lock:
            return self._served.slots.captured_for_peers() if self._peers.is_alone else {}

    def held_for_peers(self) -> list[str]:
        """Return the fingerprints of the served storages that other ranks' mirrors may lack. Any thread."""
        with gpu_waits.watched(), self._served.lock:
            return self._served.slots.held_for_peers() if self._peers.is_alone else []
