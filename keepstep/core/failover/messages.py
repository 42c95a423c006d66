"""Messages between a controller and its followers. See `keepstep.core.failover.election`."""

from __future__ import annotations

from keepstep.core.message import message


@message("KeepEntries")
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


@message("EntriesKept")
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


@message("Ballot")
class RequestVote:
    """A request by follower `seat` to become the controller of `term`. `trial` marks a non-binding pre-vote."""

    ledger: str
    seat: str
    term: int
    kept_term: int
    length: int
    trial: bool


@message("Voted")
class RequestVoteReply:
    """The reply to `RequestVote`."""

    given: bool


@message("WhoLeads")
class LeaderQuery:
    """A restarted controller's query to a follower about whether it has been replaced."""

    job: str


@message("ControllerMoved")
class ControllerMoved:
    """The address of the job's controller since `term`. An empty `url` means the original address."""

    job: str
    term: int
    url: str
