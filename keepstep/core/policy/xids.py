"""NVIDIA's GPU (Xid) and NVSwitch (SXid) error codes, grouped by the response that NVIDIA recommends.

The Xid groups follow the "immediate action" column of NVIDIA's Xid catalogue of October 2025. A code that is in
no group is unused, has no recommended action, or needs a person. The SXid groups follow the Fabric Manager user
guide of October 2023.
"""

from __future__ import annotations

import re

from keepstep.core.events import SignalSeen

OFF_THE_BUS = 79
CONTAINED = 94  # an uncorrectable memory error that affects only one process
NVLINK = 74
NVLINK5 = tuple(range(144, 151))  # only the message says whether the error is fatal
NVLINK5_FIRMWARE = 150  # has no non-fatal variant
RESTART_MACHINE = 151
RECOVERY_ACTION = 154

# The GPU needs a reset. 171 and 172 follow 48, and DCGM shows only the last code.
SUSPECT = (48, 64, 95, 109, 119, 120, 140, 143, 158, 171, 172)
NEEDS_RESET = (46, 62, 110, 136, 155, 156)

# The GPU remains usable.
APPLICATION = (13, 31, 43, 45)
# fmt: off
RESTART_PROCESS = (
    8, 11, 25, 32, 39, 40, 41, 60, *range(68, 73), 75, 76, 77, 80, *range(82, 87), 88, 89,
    *range(96, 106), *range(126, 136), 139,
)
# fmt: on
MEMORY_WARNING = (63, 92)
NO_ACTION = (14, 37, 38, 44, 66, 67, 93, 108, 121, 137, 141, 152, 153, 157, 160, 161)
TEST_MESSAGE = (106, 107)
_USABLE = frozenset((*APPLICATION, *RESTART_PROCESS, *MEMORY_WARNING, *NO_ACTION, *TEST_MESSAGE))

# The peers of a rank that fails during an NVLink transfer log these, although their GPUs are healthy.
AFTER_PEER_FAILURE = (CONTAINED, 108, 137, 145)

SXID_FABRIC = (10003, 12020, 22003, 22011, *range(23001, 23018))  # fatal to every link of the machine
# fmt: off
SXID_HARMLESS = (  # corrected single-bit errors, and 22013
    11012, 11021, 11022, 11023, 12021, 12023, 15008, 15011, 19049, 19055, 19057, 19059, 19062, 19065, 19068,
    19071, 22013, 24001, 24002, 24003,
)
# fmt: on

# Text that the driver's messages contain, in lower case.
FATAL, NONFATAL, RECOVERED = " fatal", "nonfatal", "to 0x0"

# The parts of an Xid 154 message that do not describe the GPU's present state.
_NOT_THE_STATE = re.compile(r"(?<=\bfrom ).*?(?= to )|(?<=\bname=)[^,]*")
_INTERRUPT_INFO = re.compile(r"\(0x([0-9a-f]{8})\b")
_LINK_DOWN_WITHOUT_RESET = (38, 40)  # reasons in bits 20 to 25 of Xid 149's interrupt information


def severity_of_xid(code: int, message: str = "") -> str:
    """Return an Xid's severity. NVML and DCGM report no message. The policy decides how to respond."""
    text = message.lower()
    if code == RECOVERY_ACTION and RECOVERED in text:
        return "info"
    if code in NVLINK5:
        info = _INTERRUPT_INFO.search(text)
        if code == 149 and info and int(info[1], 16) >> 20 & 0x3F in _LINK_DOWN_WITHOUT_RESET:
            return "info"
        fatal = FATAL in text or (code == NVLINK5_FIRMWARE and NONFATAL not in text)
        return "critical" if fatal else "warn"
    return "warn" if code in _USABLE else "critical"


def is_about_process(signal: SignalSeen) -> bool:
    """Return whether a signal is an error of one process, which leaves its GPU usable."""
    return signal.kind == "xid" and signal.code in (CONTAINED, *APPLICATION, *RESTART_PROCESS)


def may_follow_peer(signal: SignalSeen) -> bool:
    """Return whether another rank's failure can cause a signal. A fatal link error needs a reset whatever its cause."""
    is_fatal = signal.severity == "critical" and signal.code != CONTAINED
    is_known = signal.kind == "sxid" or (signal.kind == "xid" and signal.code in AFTER_PEER_FAILURE)
    return is_known and not is_fatal


def describes_new_state(message: str, phrase: str) -> bool:
    """Return whether a phrase of an Xid 154 message occurs outside the previous state and the process name.

    The message reads "changed from 0x4 (Drain and Reset) to 0x1 (GPU Reset Required)". There, "drain" describes
    only the previous state, whereas "from 0x4" asks for it explicitly. Both arguments are in lower case.
    """
    if not any(phrase in part for part in _NOT_THE_STATE.findall(message)):
        return True
    return phrase in _NOT_THE_STATE.sub("", message)
