"""`TensorStatePart`: the base of the parts of `TensorState`, with the objects that they share."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from keepstep.transparent.tensors.capture import Capturer
    from keepstep.transparent.tensors.optim.optimizers import CommitPoints
    from keepstep.transparent.tensors.peers import Peers
    from keepstep.transparent.tensors.serving.served_state import ServedState
    from keepstep.worker.session.session import Session


class StateContext(NamedTuple):
    session: Session
    served: ServedState
    commit_points: CommitPoints
    peers: Peers
    capturer: Capturer


class TensorStatePart:
    def __init__(self, context: StateContext) -> None:
        self._session = context.session
        self._served = context.served
        self._commit_points = context.commit_points
        self._peers = context.peers
        self._capturer = context.capturer
