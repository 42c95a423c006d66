"""Health source for this node's Slurm state: drained, failing or down, with the recorded reason.

Runs scontrol with a timeout, because it hangs while slurmctld is down.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator, Mapping

from keepstep.core.events import SignalSeen
from keepstep.monitor.source import NotHereError, Place, one_line

COMMAND = "scontrol"
TIMEOUT_S = 10.0
UNAVAILABLE_STATES = frozenset({"DRAIN", "DRAINING", "DRAINED", "FAIL", "FAILING", "DOWN"})
_STATE = re.compile(r"\bState=(\S+)")
# The fields that scontrol prints after Reason. Any other "name=value" there is part of the reason.
_LATER_FIELD = re.compile(r" (?:Comment|Extra|InstanceId|InstanceType|ReservationName|TLSCert\w*|Topology)=")
# "[user@time]" follows the reason's first line. Further lines are indented; the next field is not.
_STAMP = re.compile(r" \[[^\s\[\]]+@[^\[\]]*\](?=$|  | \w+=)")


class SlurmSource:
    """Monitors the Slurm node named `node`, which defaults to SLURMD_NODENAME and then to the host name."""

    name = "slurm"
    needs = "the scontrol command, and a Slurm cluster that includes this node"
    interval_s = 30.0
    kinds: Mapping[str, str] = {
        "state": "the node's state; warns if it is drained, failing or down, with the reason"
    }

    def __init__(self, place: Place, node: str = "", *, timeout_s: float = TIMEOUT_S) -> None:
        self._place = place
        self._node = node or os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
        self._timeout_s = timeout_s

    def start(self) -> None:
        if shutil.which(COMMAND) is None:
            raise NotHereError(f"the {COMMAND} command")
        try:
            self._query()
        except TimeoutError:
            return  # slurmctld is unreachable; retry on the next poll
        except OSError as error:
            if "contact" not in str(error):
                raise NotHereError(f"a Slurm cluster that includes {self._node} ({error})") from None

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        output = self._query()
        if (found := _STATE.search(output)) is None:
            raise ValueError(f"{COMMAND} reported no state for {self._node}")
        reason = _reason(output)
        yield SignalSeen(
            node=self._place.node,
            source=self.name,
            kind="state",
            severity="info" if is_in_service(found[1]) else "warn",
            device=self._node[:64],
            detail=one_line(f"{found[1]}: {reason}" if reason else found[1]),
        )

    def _query(self) -> str:
        """Return scontrol's one-line description of the node. Raises TimeoutError, or OSError with its error
        message.
        """
        line = [COMMAND, "--oneliner", "show", "node", self._node]
        try:
            done = subprocess.run(
                line, stdin=subprocess.DEVNULL, capture_output=True, timeout=self._timeout_s, check=False
            )
        except subprocess.TimeoutExpired:
            raise TimeoutError(f"{COMMAND} did not answer within {self._timeout_s:g} s") from None
        out = done.stdout.decode("utf-8", "replace").strip().replace("\n", " ")
        if done.returncode:
            words = (done.stderr.decode("utf-8", "replace").strip() or out).splitlines()
            raise OSError(words[-1][:200] if words else f"{COMMAND} failed with {done.returncode}")
        return out


def is_in_service(state: str) -> bool:
    """Interpret a state such as "IDLE+DRAIN" or "DOWN*", which has flags and a suffix for an unresponsive node."""
    return UNAVAILABLE_STATES.isdisjoint(word.rstrip("*~#!%$@^-") for word in state.split("+"))


def _reason(output: str) -> str | None:
    """Return the whole Reason in scontrol's one-line output, without its author and time, or None."""
    before, _, text = output.partition(" Reason=")
    if _LATER_FIELD.search(before):
        return None  # the word is part of a comment
    if (stamp := _STAMP.search(text)) is None:
        return _LATER_FIELD.split(text)[0] or None
    rest = text[stamp.end() :]
    further_lines = _LATER_FIELD.split(rest)[0] if rest.startswith("  ") else ""
    return (text[: stamp.start()] + further_lines) or None
