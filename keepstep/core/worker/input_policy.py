"""Decide what a warm-up gets in place of an input that has changed, and what the user is told.

A guess may decide what is stored or supplied, but never that a change is harmless. So a change goes unmentioned only
if the warm-up gets the very bytes that its rank has read.
"""

from __future__ import annotations

import enum
from typing import NamedTuple


class FileChange(enum.Enum):
    """How a file compares with the version that the rank has read. A value completes "the file X"."""

    NONE = "is unchanged"
    GROWN = "has grown"
    SECRETS = "differs at most in what looks like a secret"
    CHANGED = "has changed"
    MISSING = "is missing"


class InputOutcome(enum.Enum):
    """The treatment of one input."""

    UNCHANGED = enum.auto()
    SUPPLY = enum.auto()  # the warm-up gets the rank's version
    READ_AFRESH = enum.auto()  # it gets the file as it is, and the incident lists that
    SUBSTITUTE = enum.auto()  # it gets a newer checkpoint, and the incident lists that
    REPORT = enum.auto()  # the status names the file at once, and a recovery is inexact


class InputFacts(NamedTuple):
    """The observations about one input.

    Attributes:
        can_supply: The rank's version is stored, or the agent keeps it, and the process has not already read another.
        is_held: The rank had the file open or mapped, so it may read more of it at any step.
        is_large: It exceeds the size of the files that are stored.
        is_written_by_job: The rank's version is newer than the job.
        is_system_file: It lies in a directory of the operating system, or among the settings of a tool.
        is_in_library_cache: It lies in the directory that a library is configured to fill on demand.
        is_imported_by_children: It is a module that spawned interpreters import, which get no stored version.
        has_lost_directory: Its whole directory is missing or empty.
    """

    change: FileChange
    can_supply: bool = False
    is_held: bool = False
    is_large: bool = False
    is_written_by_job: bool = False
    is_system_file: bool = False
    is_in_library_cache: bool = False
    is_imported_by_children: bool = False
    has_lost_directory: bool = False


class InputGuesses(NamedTuple):
    """The conclusions from an input's name or format, any of which may be wrong.

    Attributes:
        has_newer_checkpoint: It belongs to a checkpoint that has been overwritten or has a successor.
        decides_position: The script needs the rank's version even beside newer weights.
        is_volatile: It is a credential or a lock, of which an old version is of no use.
        is_made_on_demand: A setup that misses it makes it again, or finds it under another name.
        is_read_once: It is code, a configuration or a checkpoint. Scripts often leave those open after reading them.
    """

    has_newer_checkpoint: bool = False
    decides_position: bool = False
    is_volatile: bool = False
    is_made_on_demand: bool = False
    is_read_once: bool = False


class InputDecision(NamedTuple):
    """An outcome with its cause.

    Attributes:
        reason: Continues "the file X has changed, and", if there is more to say.
        is_unverified: Only a guess speaks for this listed change, so the recovery is not labelled `bit_exact`.
    """

    outcome: InputOutcome
    reason: str | None = None
    is_unverified: bool = False


def decide_input(facts: InputFacts, guesses: InputGuesses) -> InputDecision:
    """Return the treatment of one input. The first rule that applies wins."""
    if facts.change is FileChange.NONE:
        return InputDecision(InputOutcome.UNCHANGED)
    # The contents were compared, and what the rank has read is still there, apart from secrets.
    if facts.change in (FileChange.GROWN, FileChange.SECRETS):
        return InputDecision(InputOutcome.READ_AFRESH)

    # The restore overwrites what the setup has loaded, and compares the checksum of each tensor that it keeps.
    # That does not cover what the script reads later from a file that it holds.
    if guesses.has_newer_checkpoint and not (guesses.decides_position and facts.can_supply):
        return InputDecision(InputOutcome.SUBSTITUTE, "a newer checkpoint stands in for it", facts.is_held)

    # The rank goes on reading the version that it holds. An old credential would be of no use to a setup.
    if facts.is_held and facts.can_supply and not guesses.is_volatile:
        return InputDecision(InputOutcome.SUPPLY)

    # A stored marker or index must not appear without the files that were made with it.
    if facts.change is FileChange.MISSING:
        is_setting_of_node = facts.is_system_file and not facts.is_large
        is_expected = facts.is_written_by_job or facts.is_in_library_cache or is_setting_of_node
        if (is_expected or guesses.is_made_on_demand) and not guesses.has_newer_checkpoint:
            return _read_afresh("is taken to be temporary or local to a node", is_unverified=not is_expected)

    if facts.is_held:
        if guesses.is_read_once or guesses.is_volatile:
            return _read_afresh("the rank still had it open or mapped", is_unverified=True)
        return InputDecision(InputOutcome.REPORT)

    if facts.is_system_file:  # small ones, such as /etc/hostname, differ between all nodes
        return _read_afresh("belongs to the system or a tool", is_unverified=facts.is_large)
    if facts.is_in_library_cache:
        return _read_afresh("belongs to a library's cache", is_unverified=True)
    if guesses.is_volatile:
        return _read_afresh("is taken for a credential or a tool's own file", is_unverified=True)

    if facts.is_imported_by_children:
        return InputDecision(InputOutcome.REPORT, "the processes that the script spawns import it again")
    # A script may copy its data to the node unless it finds an index, which must not appear without the data.
    if facts.can_supply and not facts.has_lost_directory:
        return InputDecision(InputOutcome.SUPPLY)
    return InputDecision(InputOutcome.REPORT)


def _read_afresh(reason: str, *, is_unverified: bool) -> InputDecision:
    return InputDecision(InputOutcome.READ_AFRESH, reason, is_unverified)
