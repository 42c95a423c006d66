"""Pin the wire format: tags, field names, field types and enum values.

Agent state and failover files store these messages too. The codec's other tests derive their cases from the
classes, so they would not notice a rename. After a deliberate change, raise PROTOCOL_VERSION and run
`python -m tests.unit.wire.test_schema`.
"""

import dataclasses
import enum
import typing
from pathlib import Path

from keepstep.wire.messages import PROTOCOL_VERSION
from keepstep.wire.registry import MESSAGE_TYPES

SNAPSHOT = Path(__file__).with_name("schema.txt")


def describe(hint):
    if hint is Ellipsis:
        return "..."
    if dataclasses.is_dataclass(hint):
        return f"{{{fields(hint)}}}"
    if isinstance(hint, enum.EnumMeta):
        return f"enum{sorted(member.value for member in hint)}"
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Literal:
        return f"literal{sorted(arguments)}"
    if origin is None:
        return hint.__name__
    return f"{origin.__name__.removesuffix('Type')}[{', '.join(map(describe, arguments))}]"


def fields(cls):
    hints = typing.get_type_hints(cls)
    return ", ".join(f"{field.name}: {describe(hints[field.name])}" for field in dataclasses.fields(cls))


def schema():
    messages = [f"{tag}({fields(cls)})" for tag, cls in sorted(MESSAGE_TYPES.items())]
    return [f"protocol {PROTOCOL_VERSION}", *messages]


def test_messages_match_the_snapshot():
    assert schema() == SNAPSHOT.read_text().splitlines()


if __name__ == "__main__":
    SNAPSHOT.write_text("\n".join(schema()) + "\n")
