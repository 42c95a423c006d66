"""Decide what one flow's path is from the answers to TTL-limited packets. No I/O and no clock."""

from __future__ import annotations

from dataclasses import dataclass

MAX_HOPS = 30
# A packet with this TTL reaches the peer, whose echo tells how many routers it passed.
FULL_TTL = 64
ATTEMPTS = 4
# A router that no longer answers, although packets get through, may have been replaced by a silent one.
MAX_MISSED_PASSES = 4


@dataclass(slots=True)
class _Hop:
    address: str = ""
    confirmed: bool = False
    missed: int = 0


class FlowTrace:
    """The path of one flow, measured in passes: first its length, then each router in turn.

    The route can change in the middle of a pass, which then joins the start of one path to the end of
    another. An address is therefore published only after a later pass has repeated it without contradicting
    any other hop.

    Attributes:
        hops: The published path, as in `Outbound.hops`.
        ttl: The TTL of the next packet, or None between passes.
        length: The number of routers according to the peer's last echo.
        reached: Whether the peer has answered in this pass.
    """

    def __init__(self) -> None:
        self.hops: tuple[str, ...] | None = None
        self.ttl: int | None = None
        self.length: int | None = None
        self.reached = False
        self._hurried = False
        self._known: list[_Hop] | None = None
        self._answers: list[str] = []
        self._expected: int | None = None
        self._attempts = 0

    def start(self, peer_length: int | None, *, hurried: bool) -> None:
        """Begin a pass.

        Args:
            peer_length: The length of another flow to the peer, for use if this flow never gets through.
            hurried: Whether many flows are traced at once, so that silence may be due to a rate limit.
        """
        self._hurried = hurried
        self.ttl, self._attempts, self._answers, self.reached = FULL_TTL, 0, [], False
        self._expected = peer_length if self.length is None else self.length

    def on_echo(self, routers: int) -> None:
        """Record that the packet reached the peer after passing `routers` routers."""
        if self.ttl == FULL_TTL and routers <= MAX_HOPS:
            self.length = self._expected = routers
            self.reached = True
            self._advance()
        else:  # The path became shorter during this pass, or is too long to report.
            self.hops = self._known = self.ttl = None

    def on_router(self, address: str) -> None:
        """Record that the packet expired at `address`."""
        if self.ttl == FULL_TTL:  # a routing loop
            self.on_timeout()
        else:
            self._answers.append(address)
            self._advance()

    def on_timeout(self) -> None:
        """Record that the packet had no answer."""
        self._attempts += 1
        if self._attempts >= ATTEMPTS:
            if self.ttl != FULL_TTL:
                self._answers.append("")
            self._advance()

    def _advance(self) -> None:
        self._attempts = 0
        if self._expected is None:
            self.ttl = None
        elif len(self._answers) < self._expected:
            self.ttl = len(self._answers) + 1
        else:
            self.ttl = None
            self._finish()

    def _finish(self) -> None:
        known, answers = self._known, self._answers
        if (
            known is None
            or len(known) != len(answers)
            or any(new and hop.address not in ("", new) for hop, new in zip(known, answers, strict=True))
        ):
            self._known = [_Hop(address) for address in answers]
            self.hops = None if answers else ()
            return
        # A known router that is silent now may be off the path, so its neighbours cannot be tied to it.
        doubtful = [hop.confirmed and not new for hop, new in zip(known, answers, strict=True)]
        for index, (hop, new) in enumerate(zip(known, answers, strict=True)):
            if new:
                hop.confirmed |= hop.address == new and not any(doubtful[max(index - 1, 0) : index + 2])
                hop.address, hop.missed = new, 0
            elif self.reached and not self._hurried:  # If a link is down, the old path is what locates it.
                hop.missed += 1
                if hop.missed >= MAX_MISSED_PASSES:
                    known[index] = _Hop()
        self.hops = tuple(hop.address if hop.confirmed else "" for hop in known)
