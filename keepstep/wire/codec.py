"""Strict encoding and decoding of messages as JSON objects, with the wire tag in "type".

The dataclass annotations are the only schema. Input is untrusted, and any defect in it raises WireError.
"""

from __future__ import annotations

import base64
import binascii
import dataclasses
import enum
import functools
import json
import math
import re
import types
import typing
from collections.abc import Callable, Collection, Mapping
from typing import Any, Literal, NewType, Union

from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.errors import WireError
from keepstep.wire import messages
from keepstep.wire.registry import MESSAGE_TYPES, TAGS

Convert = Callable[[Any], Any]

_MAX_SHOWN = 80
_MAX_DEPTH = 64

# Paths, arguments and variables must reach the operating system byte for byte, whatever the locale.
_OsText = NewType("_OsText", str)
_OS_TEXT_FIELDS: dict[type, dict[str, Any]] = {
    messages.JobSpec: {
        "script": _OsText,
        "args": tuple[_OsText, ...],
        "working_dir": _OsText,
        "env": Mapping[str, _OsText],
    },
    messages.HeldInput: {"location": _OsText},
    CheckpointSpec: {"directory": _OsText},
}


def encode(message: object) -> bytes:
    """Encode a message as UTF-8 JSON. Raises WireError for an unregistered class or a mistyped field."""
    cls: type = type(message)
    if cls not in TAGS:
        raise WireError(f"{cls.__name__} is not a protocol message")
    body = _schema(cls).encode(message)
    return _ENCODER.encode({"type": TAGS[cls], **body}).encode()


def decode(data: bytes) -> Any:
    """Decode a message. Raises WireError with a one-line message for any malformed input."""
    try:
        raw = _DECODER.decode(data.decode("utf-8"))
    except RecursionError:
        raise WireError("message is nested too deeply") from None
    except (UnicodeDecodeError, ValueError) as error:
        raise WireError(f"message is not valid JSON: {_short(str(error))}") from None
    if not isinstance(raw, dict):
        raise WireError(f"message is not a JSON object but {_kind(raw)}")
    name = raw.pop("type", None)
    cls = MESSAGE_TYPES.get(name) if isinstance(name, str) else None
    if cls is None:
        raise WireError(f"unknown message type {_short(repr(name))}")
    return _schema(cls).decode(raw)


def as_json(message: object) -> dict[str, Any]:
    """Return a message as JSON values, for embedding in a file."""
    value: dict[str, Any] = json.loads(encode(message))
    return value


def from_json(value: Any) -> Any:
    """Decode the result of `as_json`. Raises WireError."""
    try:
        return decode(json.dumps(value).encode())
    except (TypeError, ValueError) as error:
        raise WireError(f"message is not a JSON value: {_short(str(error))}") from None


def stored_job_spec(value: Any) -> Any:
    """Like `from_json`, for a JobSpec in a file: settings added since it was written take their defaults.

    Raises WireError, KeyError or TypeError.
    """
    required = {name: value[name] for name in ("job", "script", "world_size")}
    return from_json({**as_json(messages.JobSpec(args=(), **required)), **value})


# ---- dataclasses ----


class _Schema:
    """Encodes and decodes the fields of one dataclass."""

    def __init__(self, cls: type) -> None:
        self._cls = cls
        self._name = TAGS.get(cls, cls.__name__)
        hints = typing.get_type_hints(cls) | _OS_TEXT_FIELDS.get(cls, {})
        names = [f.name for f in dataclasses.fields(cls)]
        self._fields = {name: _converters(hints[name]) for name in names}

    def encode(self, value: Any) -> dict[str, Any]:
        if type(value) is not self._cls:
            raise WireError(f"expected {self._name}, got {_kind(value)}")
        body: dict[str, Any] = {}
        for name, (write, _) in self._fields.items():
            try:
                body[name] = write(getattr(value, name))
            except WireError as error:
                raise WireError(f"{self._name}.{name}: {error}") from None
        return body

    def decode(self, raw: Any) -> Any:
        if not isinstance(raw, dict):
            raise WireError(f"expected the fields of {self._name}, got {_kind(raw)}")
        if raw.keys() != self._fields.keys():
            missing = sorted(self._fields.keys() - raw.keys())
            unknown = sorted(raw.keys() - self._fields.keys())
            wrong = (
                f"lacks {', '.join(missing)}" if missing else f"has unknown field {_short(repr(unknown[0]))}"
            )
            raise WireError(f"{self._name} {wrong}")
        values: dict[str, Any] = {}
        for name, (_, read) in self._fields.items():
            try:
                values[name] = read(raw[name])
            except WireError as error:
                raise WireError(f"{self._name}.{name}: {error}") from None
        try:
            return self._cls(**values)
        except (ValueError, TypeError) as error:
            raise WireError(f"{self._name}: {_short(str(error))}") from None


@functools.cache
def _schema(cls: type) -> _Schema:
    return _Schema(cls)


# ---- field types ----


@functools.cache
def _converters(hint: Any) -> tuple[Convert, Convert]:
    """Return (write, read) for an annotation. Raises TypeError if it has no JSON form."""
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    if hint is Any:
        return _plain, _plain
    if hint in _SCALARS:
        return _SCALARS[hint]
    if origin in (Union, types.UnionType):
        return _optional(hint, args)
    if origin is Literal:
        return _literal(args)
    if origin is tuple:
        return _sequence(args)
    if isinstance(origin, type) and issubclass(origin, Mapping):
        return _mapping(*args)
    if isinstance(hint, type) and issubclass(hint, enum.StrEnum):
        return _enumeration(hint)
    if isinstance(hint, type) and dataclasses.is_dataclass(hint):
        schema = _schema(hint)
        return schema.encode, schema.decode
    raise TypeError(f"no JSON form for {hint}")


def _int(value: Any) -> int:
    if type(value) is int:  # fast path for step counts from thousands of agents
        return value
    if isinstance(value, int) and not isinstance(value, bool):
        return int(value)
    raise _type_error("a whole number", value)


def _float(value: Any) -> float:
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        try:
            number = float(value)
        except OverflowError:
            raise WireError("number is too large") from None
        if math.isfinite(number):
            return number
        raise WireError(f"number is not finite: {number}")
    raise _type_error("a number", value)


def _bool(value: Any) -> bool:
    if isinstance(value, bool):
        return value
    raise _type_error("true or false", value)


def _read_str(value: Any) -> str:
    if not isinstance(value, str):
        raise _type_error("text", value)
    try:
        value.encode()
    except UnicodeEncodeError:
        raise WireError("text is not valid Unicode") from None
    return value


def _write_str(value: Any) -> str:
    """Escape lone surrogates, which paths and tracebacks may contain."""
    if not isinstance(value, str):
        raise _type_error("text", value)
    return value.encode("utf-8", "backslashreplace").decode()


def _write_os_text(value: Any) -> str:
    """Write each byte that the locale could not decode as NUL and two hex digits. NUL is in no valid path."""
    if isinstance(value, str):
        value = re.sub(r"[\x00\udc80-\udcff]", lambda found: f"\0{ord(found[0]) & 0xFF:02x}", value)
    return _write_str(value)


def _read_os_text(value: Any) -> str:
    return re.sub(
        r"\x00(00|[89a-f][0-9a-f])",
        lambda found: bytes.fromhex(found[1]).decode("ascii", "surrogateescape"),
        _read_str(value),
    )


def _write_bytes(value: Any) -> str:
    if not isinstance(value, bytes):
        raise _type_error("bytes", value)
    return base64.b64encode(value).decode("ascii")


def _read_bytes(value: Any) -> bytes:
    if not isinstance(value, str):
        raise _type_error("base64 text", value)
    try:
        return base64.b64decode(value.encode(), validate=True)
    except (binascii.Error, ValueError):
        raise WireError("text is not base64") from None


def _none(value: Any) -> None:
    if value is not None:
        raise _type_error("null", value)


_SCALARS: dict[Any, tuple[Convert, Convert]] = {
    int: (_int, _int),
    float: (_float, _float),
    bool: (_bool, _bool),
    str: (_write_str, _read_str),
    _OsText: (_write_os_text, _read_os_text),
    bytes: (_write_bytes, _read_bytes),
    type(None): (_none, _none),
}


def _plain(value: Any, depth: int = 0) -> Any:
    """Validate an untyped JSON value (diagnostics, ledger bodies) recursively. Tuples become lists."""
    if depth > _MAX_DEPTH:
        raise WireError("value is nested too deeply")
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, str):
        return _write_str(value)
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float):
        return _float(value)
    if isinstance(value, (list, tuple)):
        return [_plain(item, depth + 1) for item in value]
    if isinstance(value, Mapping):
        if not all(isinstance(key, str) for key in value):
            raise WireError("keys of an untyped value must be text")
        return {_write_str(key): _plain(item, depth + 1) for key, item in value.items()}
    raise _type_error("a JSON value", value)


def _optional(hint: Any, args: tuple[Any, ...]) -> tuple[Convert, Convert]:
    inner = [arg for arg in args if arg is not type(None)]
    if len(inner) != 1 or len(args) != 2:
        raise TypeError(f"no JSON form for {hint}: the only supported union is `T | None`")
    write, read = _converters(inner[0])
    return (
        lambda value: None if value is None else write(value),
        lambda value: None if value is None else read(value),
    )


def _literal(choices: tuple[Any, ...]) -> tuple[Convert, Convert]:
    def check(value: Any) -> Any:
        if isinstance(value, str) and value in choices:
            return value
        raise WireError(f"expected one of {', '.join(choices)}, got {_short(repr(value))}")

    return check, check


def _enumeration(cls: type[enum.StrEnum]) -> tuple[Convert, Convert]:
    def read(value: Any) -> enum.StrEnum:
        try:
            if isinstance(value, str):
                return cls(value)
        except ValueError:
            pass
        raise WireError(f"expected one of {', '.join(cls)}, got {_short(repr(value))}")

    return (lambda value: read(value).value), read


def _sequence(args: tuple[Any, ...]) -> tuple[Convert, Convert]:
    if len(args) != 2 or args[1] is not Ellipsis:
        raise TypeError("only tuple[T, ...] has a JSON form")
    write_item, read_item = _converters(args[0])

    def write(value: Any) -> list[Any]:
        if not isinstance(value, (tuple, list)):
            raise _type_error("a tuple", value)
        return [write_item(item) for item in value]

    def read(value: Any) -> tuple[Any, ...]:
        if not isinstance(value, list):
            raise _type_error("a list", value)
        return tuple(read_item(item) for item in value)

    return write, read


def _mapping(key_hint: Any, value_hint: Any) -> tuple[Convert, Convert]:
    """Return the converters for a mapping. Integer keys are written as canonical decimal strings."""
    if key_hint not in (int, str):
        raise TypeError("keys of a mapping must be int or str")
    write_value, read_value = _converters(value_hint)
    write_key: Convert = _write_int_key if key_hint is int else _write_str
    read_key: Convert = _read_int_key if key_hint is int else _read_str

    def write(value: Any) -> dict[str, Any]:
        if not isinstance(value, Mapping):
            raise _type_error("a mapping", value)
        return {write_key(key): write_value(item) for key, item in value.items()}

    def read(value: Any) -> dict[Any, Any]:
        if not isinstance(value, dict):
            raise _type_error("an object", value)
        if key_hint is int and value_hint in (int, float) and _are_plain(value.values(), value_hint):
            return dict(zip(_read_int_keys(value), value.values(), strict=True))
        return {read_key(key): read_value(item) for key, item in value.items()}

    return write, read


def _are_plain(numbers: Collection[Any], kind: type) -> bool:
    """Return whether all numbers are finite and exactly of type `kind`.

    This is a fast path for per-worker reports from thousands of agents. False only means that each value must
    be checked individually.
    """
    return {kind}.issuperset(map(type, numbers)) and (kind is int or math.isfinite(sum(numbers)))


def _write_int_key(key: Any) -> str:
    return str(_int(key))


def _read_int_keys(texts: Collection[str]) -> list[int]:
    """Parse integer keys in bulk, falling back to `_read_int_key` for the error message."""
    try:
        numbers = list(map(int, texts))
    except ValueError:
        numbers = []
    return numbers if list(map(str, numbers)) == list(texts) else [_read_int_key(text) for text in texts]


def _read_int_key(text: str) -> int:
    try:
        number = int(text)
    except ValueError:
        number = None
    if number is None or str(number) != text:
        raise WireError(f"expected a whole number as key, got {_short(repr(text))}")
    return number


# ---- helpers ----


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise ValueError("duplicate key in an object")
    return found


def _reject_constant(name: str) -> Any:
    raise ValueError(f"{name} is not a valid number")


def _type_error(expected: str, value: Any) -> WireError:
    return WireError(f"expected {expected}, got {_kind(value)}")


def _kind(value: Any) -> str:
    names = {dict: "an object", list: "a list", str: "text", type(None): "null", bool: "true or false"}
    return names.get(type(value), type(value).__name__)


def _short(text: str) -> str:
    """Truncate text to one short ASCII line, so that untrusted input cannot flood or garble a log."""
    line = text.encode("ascii", "backslashreplace").decode().replace("\n", " ").replace("\r", " ")
    return line if len(line) <= _MAX_SHOWN else line[: _MAX_SHOWN - 3] + "..."


# Created once, because `json.loads` with arguments builds a new decoder on every call.
_ENCODER = json.JSONEncoder(separators=(",", ":"), allow_nan=False)
_DECODER = json.JSONDecoder(object_pairs_hook=_unique_keys, parse_constant=_reject_constant)
