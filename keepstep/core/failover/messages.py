"""Messages between a controller and its followers. See `keepstep.core.failover.election`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendEntries:
    """A request from the controller of `term` to store entries.

    Attributes:
        ledger: Identifies the ledger by its first entry.
        seats: The voters, which are the controller and its followers.
        after: The number of entries that precede these.
        before: The hash of the last preceding entry.
        whole: These entries reach the end of the ledger.
    """

    ledger: str
    term: int
    seats: tuple[str, ...]
    after: int
    before: str
    hashes: tuple[str, ...]
    whole: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendEntriesReply:
    """A follower's reply. If `ok`, its first `length` entries match the controller's ledger.

    Otherwise `length` and `head` describe its copy, and `term` may be that of another controller. `written`
    is False while its disk is full: the copy counts toward the quorum, but no controller can start from it.
    """

    ok: bool
    term: int
    length: int
    head: str
    written: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestVote:
    """A request by follower `seat` to become the controller of `term`. `trial` marks a non-binding pre-vote."""

    ledger: str
    seat: str
    term: int
    kept_term: int
    length: int
    trial: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestVoteReply:
    """The reply to `RequestVote`."""

    given: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderQuery:
    """A restarted controller's query to a follower about whether it has been replaced."""

    job: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerMoved:
    """The address of the job's controller since `term`. An empty `url` means the original address."""

    job: str
    term: int
    url: str
