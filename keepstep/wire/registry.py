"""The message types of the protocol, by the wire tag that each declares with `keepstep.core.message`."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from keepstep.core import actions, events, types
from keepstep.core.checkpoints import types as checkpoints
from keepstep.core.failover import messages as failover
from keepstep.errors import InvariantError
from keepstep.wire import messages, mirrors


def _by_tag(*modules: object) -> dict[str, type]:
    found: dict[str, type] = {}
    for module in modules:
        for cls in vars(module).values():
            tag = vars(cls).get("wire_tag") if isinstance(cls, type) else None
            if tag is not None and found.setdefault(tag, cls) is not cls:
                raise InvariantError(f"{cls.__name__} and {found[tag].__name__} both have the wire tag {tag}")
    return found


MESSAGE_TYPES: Mapping[str, type] = MappingProxyType(
    _by_tag(types, events, actions, checkpoints, failover, messages, mirrors)
)
TAGS: Mapping[type, str] = MappingProxyType({cls: tag for tag, cls in MESSAGE_TYPES.items()})
