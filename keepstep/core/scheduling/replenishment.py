"""Decide when a job asks its scheduler for another node, and when it gives one back.

The job aims for as many usable slots as it started with. Lost and drained nodes and quarantined slots do not count.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from keepstep.core.types import Exclusion

SETTLE_S = 3.0  # an agent that is restarted on its node needs no replacement
JOIN_TIMEOUT_S = 300.0
HEALTHY_NODE_WAIT_S = 30.0  # then a repaired machine is better than none
# The new mirrors of ranks that have moved hold a committed step after this many more, unless the job stands still.
HANDOVER_STEPS = 2
HANDOVER_TIMEOUT_S = 600.0
FIRST_RETRY_S, MAX_RETRY_S = 30.0, 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinedNode:
    """A node that has joined the job at some time.

    Attributes:
        usable_slots: The slots that are neither quarantined nor on a drained node.
        serves_mirrors: Whether a rank may have to be rebuilt from it. The controller's timeouts limit how long.
    """

    usable_slots: int
    lost: bool = False
    has_ranks: bool = False
    serves_mirrors: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRequest:
    """A request for one node that the scheduler has queued or granted.

    Attributes:
        node: The name under which the granted node joins; "" while the request is queued.
        waits_for: The scheduler's reason why it is queued.
    """

    id: str
    node: str = ""
    waits_for: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineState:
    """What the scheduler knows of a machine. `boot_s` is the Unix time of its last boot, or 0."""

    in_service: bool
    boot_s: int = 0


def with_repair_progress(exclusion: Exclusion, machine: MachineState) -> Exclusion:
    """Return the exclusion as the machine's state changes it. A reboot shows an outage that nobody has watched."""
    seen_down = exclusion.seen_down or not machine.in_service or machine.boot_s > exclusion.since_s
    return replace(exclusion, seen_down=seen_down, repaired=seen_down and machine.in_service)


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestNode:
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseNode:
    id: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class _Handover:
    """A node whose mirrors were just replaced is kept until the first of these limits."""

    until_step: int
    until_s: float


class Replenisher:
    """Compares the job's nodes with its original allocation.

    Args:
        allocated: The names under which the allocation's nodes join, spare nodes included.
        slots: The slots of each node.
    """

    def __init__(self, allocated: Sequence[str], slots: int, now_s: float) -> None:
        self._allocated, self._slots = tuple(allocated), slots
        self._expected_s = dict.fromkeys(allocated, now_s)  # since when each node should be joining
        self._short_since_s: float | None = None
        self._retry_s = 0.0
        self._delay_s = FIRST_RETRY_S
        self._lacking_since_s: float | None = None  # unlike `_short_since_s`, this ignores queued requests
        self._mirror_nodes: dict[str, _Handover | None] = {}  # None while the node serves mirrors

    @property
    def lacks_nodes(self) -> bool:
        """Whether the last step found a missing node that the scheduler has not granted."""
        return self._lacking_since_s is not None

    def machines_to_avoid(self, exclusions: Iterable[Exclusion], now_s: float) -> set[str]:
        """Return the excluded machines that a request must not get."""
        since_s = self._lacking_since_s
        has_waited = since_s is not None and now_s >= since_s + HEALTHY_NODE_WAIT_S
        return {exclusion.node for exclusion in exclusions if not (exclusion.repaired and has_waited)}

    def retry_at_once(self) -> None:
        """End the delay after a request that the scheduler has rejected, because the next one differs."""
        self._retry_s = 0.0

    def step(
        self,
        members: Mapping[str, JoinedNode],
        requests: Sequence[NodeRequest],
        now_s: float,
        published: int = 0,
    ) -> list[RequestNode | ReleaseNode]:
        """Return what to do, given the job's nodes, its open requests (oldest first) and its published step."""
        self._track_mirror_nodes(members, published, now_s)
        actions: list[RequestNode | ReleaseNode] = []
        kept = []
        for request in requests:
            reason = self._why_useless(request, members, now_s)
            if reason is None:
                kept.append(request)
            elif request.node not in self._mirror_nodes:
                actions.append(ReleaseNode(id=request.id, reason=reason))
        joining = sum(self._is_joining(name, members, now_s) for name in self._allocated)
        joining += sum(request.node not in members for request in kept)
        usable = sum(member.usable_slots for member in members.values() if not member.lost)
        missing = (len(self._allocated) - joining) * self._slots - usable
        queued = sum(not request.node for request in kept)
        if missing + queued * self._slots <= 0:
            self._lacking_since_s = None
        elif self._lacking_since_s is None:
            self._lacking_since_s = now_s
        if missing > 0:
            return actions + self._request(missing, len(kept), now_s)
        self._short_since_s = None
        if not joining:
            self._retry_s, self._delay_s = 0.0, FIRST_RETRY_S
        for request in sorted(kept, key=lambda one: not one.node)[::-1]:  # queued and newest first
            member = members.get(request.node, JoinedNode(usable_slots=self._slots))
            is_needed = member.has_ranks or request.node in self._mirror_nodes
            if not is_needed and missing + member.usable_slots <= 0:
                missing += member.usable_slots
                actions.append(ReleaseNode(id=request.id, reason="the job has enough nodes again"))
        return actions

    def _track_mirror_nodes(self, members: Mapping[str, JoinedNode], published: int, now_s: float) -> None:
        fresh = _Handover(until_step=published + HANDOVER_STEPS, until_s=now_s + HANDOVER_TIMEOUT_S)
        earlier = self._mirror_nodes
        self._mirror_nodes = {}
        for name, member in members.items():
            if member.lost:
                continue
            if member.serves_mirrors:
                self._mirror_nodes[name] = None
            elif name in earlier:
                handover = earlier[name] or fresh
                if published < handover.until_step and now_s < handover.until_s:
                    self._mirror_nodes[name] = handover

    def _is_joining(self, name: str, members: Mapping[str, JoinedNode], now_s: float) -> bool:
        return name not in members and now_s - self._expected_s.setdefault(name, now_s) < JOIN_TIMEOUT_S

    def _why_useless(
        self, request: NodeRequest, members: Mapping[str, JoinedNode], now_s: float
    ) -> str | None:
        if not request.node or self._is_joining(request.node, members, now_s):
            return None
        member = members.get(request.node)
        if member is None:
            return f"{request.node} did not join within {JOIN_TIMEOUT_S:g} s"
        if member.lost:
            return f"{request.node} is lost"
        return (
            None if member.usable_slots or member.has_ranks else f"{request.node} is drained or quarantined"
        )

    def _request(self, missing: int, open_requests: int, now_s: float) -> list[RequestNode]:
        if self._short_since_s is None:
            self._short_since_s = now_s
        if now_s < max(self._short_since_s + SETTLE_S, self._retry_s):
            return []
        # A fault that affects every new node must neither flood the queue nor take over the cluster.
        count = min(-(-missing // self._slots), len(self._allocated) - open_requests)
        self._retry_s, self._delay_s = now_s + self._delay_s, min(2 * self._delay_s, MAX_RETRY_S)
        wanted = len(self._allocated) * self._slots
        return [RequestNode(reason=f"{missing} of the job's {wanted} slots cannot be used")] * count
