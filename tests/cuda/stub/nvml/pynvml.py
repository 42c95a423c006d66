"""A mock of nvidia-ml-py with healthy GPUs, which reports the Xids that follow each fault of peers in the stub.

If several agents share the faults' folder, CUDA_STUB_NODE names the node of this one.
"""

import os
from collections import deque
from pathlib import Path
from types import SimpleNamespace

from tests.cuda.stub.peer_faults import SWITCH, read_faults

XIDS = (137, 94, 145, 108)  # on each GPU that took part
NVML_SUCCESS = 0
NVML_ERROR_NOT_SUPPORTED = 3
NVML_ERROR_NO_PERMISSION = 4
NVML_ERROR_TIMEOUT = 10
NVML_ERROR_GPU_IS_LOST = 15
NVML_TEMPERATURE_GPU = 0
NVML_TEMPERATURE_THRESHOLD_SLOWDOWN = 1
NVML_FI_DEV_MEMORY_TEMP = 82
_XID_EVENT = 0x8


class NVMLError(Exception):
    def __init__(self, value):
        self.value = value


class _EventSet:
    """As with the driver, it has only the events since its creation."""

    def __init__(self):
        self._seen = set()
        self._unread = deque()
        self._take_new_faults()

    def _take_new_faults(self):
        node = os.environ.get("CUDA_STUB_NODE")
        faults = {fault for fault in read_faults(Path(os.environ[SWITCH])) if node in (None, fault.node)}
        new = faults - self._seen
        self._seen |= new
        return new

    def next(self):
        for fault in self._take_new_faults():
            self._unread += [(gpu, xid) for xid in XIDS for gpu in sorted(fault.gpus)]
        if not self._unread:
            raise NVMLError(NVML_ERROR_TIMEOUT)
        gpu, xid = self._unread.popleft()
        return SimpleNamespace(device=gpu, eventType=_XID_EVENT, eventData=xid)


def _unsupported(*_):
    raise NVMLError(NVML_ERROR_NOT_SUPPORTED)


_FUNCTIONS = {
    "nvmlInit": lambda: None,
    "nvmlShutdown": lambda: None,
    "nvmlDeviceGetCount": lambda: int(os.environ.get("CUDA_STUB_DEVICES", "8")),
    "nvmlDeviceGetHandleByIndex": lambda index: index,
    "nvmlDeviceGetIndex": lambda handle: handle,
    "nvmlDeviceGetTemperature": lambda handle, sensor: 40,
    "nvmlDeviceGetSupportedEventTypes": lambda handle: _XID_EVENT,
    "nvmlDeviceRegisterEvents": lambda handle, types, events: None,
    "nvmlEventSetCreate": _EventSet,
    "nvmlEventSetWait_v2": lambda events, timeout_ms: events.next(),
    "nvmlEventSetFree": lambda events: None,
}


def __getattr__(name):
    if name in _FUNCTIONS:
        return _FUNCTIONS[name]
    # Like an earlier release, it lacks the call that needs a structure.
    if name.startswith("nvmlDevice") and name != "nvmlDeviceGetSramEccErrorStatus":
        return _unsupported
    raise AttributeError(name)
