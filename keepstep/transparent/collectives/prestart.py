"""Ask the agent to prestart this rank's successor, once its steps show that a peer's failure would restart it."""

from __future__ import annotations

import resource
import sys

from keepstep.transparent.collectives.operations.log import CollectiveLog
from keepstep.wire.messages import PrestartSuccessor
from keepstep.worker.session.session import Session

# The first segment that ends with known replica sets may have begun without them, and so without a log.
_SEGMENTS_UNTIL_REQUEST = 2
# Only PyTorch can be made to wait for the rank. These could take memory on the GPU that this rank is using.
_OTHER_GPU_LIBRARIES = ("cupy", "jax", "numba.cuda", "nvidia.dali", "pycuda", "tensorflow", "warp")


class PrestartRequest:
    """Create it in `init_process_group`, which is the furthest that a prestarted process runs."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._memory_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
        self._gpu_libraries = [name for name in _OTHER_GPU_LIBRARIES if name in sys.modules]
        self._segments_left = _SEGMENTS_UNTIL_REQUEST

    def segment_ended(self, log: CollectiveLog) -> None:
        """Call on the training thread, before the log is cleared."""
        if not self._segments_left or not log.retains or log.problems:
            return
        if log.is_replayable and not any(channel.retained_from for channel in log.channels.values()):
            return
        self._segments_left -= bool(log.find_shards())
        if self._segments_left:
            return
        session = self._session
        if session.device_type == "cuda" and self._gpu_libraries:
            session.log(
                "a restart in place will include the script's imports: in a prestarted process, "
                f"{self._gpu_libraries[0]} could take this rank's GPU memory"
            )
        else:
            session.link.send(PrestartSuccessor(worker=session.worker, memory_bytes=self._memory_bytes))
