"""The `message` decorator and the base classes of events, with which a class declares how it travels.

The decorator gives a class its wire tag. An event's base class says who may send it and whether it is resent.
The codec, the agent and the controller derive their rules from these, and keep no lists of events:

    Event                       created by the controller
      AgentEvent                accepted from an agent
        WorkerEvent             accepted from a worker, and forwarded by its agent
          ResentEvent           sent again after a reconnect
            GenerationEvent     ...unless its generation has been superseded
            ExitReason          ...even after the worker has exited
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeVar, dataclass_transform

_Class = TypeVar("_Class")


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(field,))
def message(tag: str, *, kw_only: bool = True) -> Callable[[type[_Class]], type[_Class]]:
    """Make a class a frozen dataclass that the codec sends under `tag`.

    Tags are also stored in agent state and failover files, so a tag stays the same when its class is renamed.
    """

    def declare(cls: Any) -> Any:
        cls.wire_tag = tag
        return dataclass(frozen=True, slots=True, kw_only=kw_only)(cls)

    return declare


class Event:
    """A fact for the controller. It rejects one from an agent unless it is an `AgentEvent`."""

    __slots__ = ()


class AgentEvent(Event):
    """An event that an agent may send to the controller."""

    __slots__ = ()


class WorkerEvent(AgentEvent):
    """An event that a worker may send about itself. Its agent validates and forwards it."""

    __slots__ = ()
    worker: int


class ResentEvent(WorkerEvent):
    """A worker's event that must survive a broken connection. Receivers must tolerate duplicates.

    After a reconnect, the worker and the agent each resend the latest event with the same `resend_key`.
    """

    __slots__ = ()


class GenerationEvent(ResentEvent):
    """An event about one generation, which the agent resends only while that generation is the newest."""

    __slots__ = ()
    generation: int


class ExitReason(ResentEvent):
    """An event that explains why a worker exits. The agent acknowledges it, and keeps it after the exit."""

    __slots__ = ()


def resend_key(resent: object) -> tuple[type, str]:
    """Return what a resent message supersedes: the earlier one of its type that is about the same check."""
    return type(resent), getattr(resent, "check", "")
