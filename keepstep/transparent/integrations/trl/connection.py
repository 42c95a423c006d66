"""The connection on which TRL's client sends weights. A vLLM server has only one, so a new rank 0 must open it again."""

from __future__ import annotations

import socket
from dataclasses import dataclass, field
from typing import Any

from keepstep.errors import KeepstepError
from keepstep.transparent.external import takeovers

ANSWER_TIMEOUT_S = 240.0  # as long as TRL waits for a server by default


@dataclass(slots=True, kw_only=True)
class WeightConnection:
    """A call of `init_communicator`.

    Attributes:
        was_silenced: A warm-up made the call, so the server has not heard of it.
        takeover: The latest one before the call.
    """

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    was_silenced: bool
    takeover: takeovers.TakeoverRecord | None = field(default_factory=takeovers.latest)

    @property
    def is_stale(self) -> bool:
        """Whether the server may be connected to another worker, or to none."""
        return self.was_silenced or self.takeover is not takeovers.latest()


def reconnect(client: Any, connection: WeightConnection) -> None:
    """Make the server receive from this process. The caller must send all weights next.

    Raises:
        KeepstepError: If the server does not answer.
    """
    _end_interrupted_update(client.session, client.base_url)
    client.close_communicator()
    client.group_port = _available_port(client.group_port)
    client.init_communicator(*connection.args, **connection.kwargs)


def _end_interrupted_update(session: Any, url: str) -> None:
    """Run an empty update, which ends any that the previous worker has left.

    If that one is still open, the server rejects every start until it is finished. If its transfer has failed, the
    server rejects a finish without a start, but only a finish resets the layers that it had half loaded.
    """
    # The client's own session would repeat a rejected request, and wait for ever for each answer.
    with type(session)() as plain:
        for setting in ("headers", "auth", "cert", "verify", "proxies", "trust_env"):
            setattr(plain, setting, getattr(session, setting))
        try:
            for endpoint in ("start_weight_update", "finish_weight_update"):
                plain.post(f"{url}/{endpoint}", json={}, timeout=ANSWER_TIMEOUT_S)
        except OSError as error:
            raise KeepstepError(
                f"the vLLM server at {url} does not answer the new rank 0 ({error}). It may still wait for "
                "weights that the lost rank was sending. Restart the server."
            ) from error


def _available_port(preferred: int) -> int:
    """Return `preferred`, or a free port. A migration's source listens on it until the target's first step ends."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as vLLM does
        try:
            probe.bind(("", preferred))
        except OSError:
            probe.bind(("", 0))
        return int(probe.getsockname()[1])
