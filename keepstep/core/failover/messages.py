"""What a controller and its deputies say to each other. What follows from it: `keepstep.core.failover.election`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendEntries:
    """The controller of `term` has a deputy keep the entries behind the first `after`, the newest of which is `before`.

    `ledger`: its first entry, which tells it from any other. `seats`: the controller's own and its deputies'.
    `whole`: nothing comes behind these entries.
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
    """A deputy's answer. `ok`: up to `length` entries its copy is the controller's ledger.

    Else `length` and `head` say what it holds, and `term` whom it follows: perhaps another controller. `written`: False
    while its disk is full. Then the copy counts, but no controller could be started on it.
    """

    ok: bool
    term: int
    length: int
    head: str
    written: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestVote:
    """A deputy asks for votes: it would be the controller of `term`. `trial`: nobody promises anything yet."""

    ledger: str
    seat: str
    term: int
    kept_term: int
    length: int
    trial: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestVoteReply:
    """The answer to a Ballot."""

    given: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderQuery:
    """A controller that comes back asks a deputy whether another one has taken its place."""

    job: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerMoved:
    """Where the job's controller is since `term`; an empty `url`: where it was from the beginning."""

    job: str
    term: int
    url: str
