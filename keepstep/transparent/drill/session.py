"""The session of a drill, which is no member of the job: it has no agent, and shared memory of its own."""

from __future__ import annotations

import dataclasses
import os
import tempfile
from typing import Any, cast

from keepstep.transparent.session import TransparentSession
from keepstep.wire.messages import Welcome
from keepstep.wire.shared_memory import WorkerSegment
from keepstep.worker.process.agent_client import AgentClient, Identity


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
        self.groups.set_state(solo=True)

    def _connect_to_agent(self) -> AgentClient:
        return cast(AgentClient, _NoAgent(self._welcome))
