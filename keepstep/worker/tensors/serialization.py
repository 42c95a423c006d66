"""Lossless serialization of user state to bytes and tensors, without pickle.

Only data is supported. Functions, generators and arbitrary objects are rejected with their path in the value.
The decoder does not trust the offsets and lengths that it reads. See `value_format` for the byte layout.
"""

from __future__ import annotations

import json
import math
import struct
import sys
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import torch

from keepstep.errors import UsageError, WireError
from keepstep.worker.tensors.tensor_bytes import device_bytes, host_bytes
from keepstep.worker.tensors.value_format import (
    COMPLEX,
    DOUBLE,
    DTYPES,
    FACTORIES,
    FACTORY_NAMES,
    HEAD,
    MAGIC,
    NUMPY_DTYPE,
    RANDOM_VERSION,
    RANDOM_WORDS,
    VIEW_BYTES,
    Segment,
)


class Reader:
    """Decodes values from the JSON tree, the raw bytes and the tensor list."""

    def __init__(self, blobs: memoryview, tensors: Sequence[torch.Tensor]) -> None:
        self.blobs = blobs
        self.tensors = tensors

    def read(self, tree: Any) -> Any:
        kind = type(tree)
        if kind is list:
            return _DECODERS[tree[0]](self, tree)
        if kind is dict:
            read = self.read
            return {key: read(item) for key, item in tree.items()}
        return tree

    def blob(self, offset: int, length: int) -> memoryview:
        if not (0 <= offset <= offset + length <= len(self.blobs)):
            raise ValueError("raw bytes out of range")
        return self.blobs[offset : offset + length]

    def items(self, tree: list[Any], first: int = 1) -> list[Any]:
        return [self.read(item) for item in tree[first:]]

    def pairs(self, tree: list[Any], first: int = 1) -> list[tuple[Any, Any]]:
        items = self.items(tree, first)
        return list(zip(items[::2], items[1::2], strict=True))


def _decode_random(reader: Reader, tree: list[Any]) -> Any:
    words = array("I")
    words.frombytes(reader.blob(tree[2], tree[3]))
    return (RANDOM_VERSION, tuple(words), reader.read(tree[1]))


def _decode_counter(reader: Reader, tree: list[Any]) -> Counter[Any]:
    counter: Counter[Any] = Counter()
    for key, count in reader.pairs(tree):
        counter[key] = count
    return counter


def _decode_tensor(reader: Reader, tree: list[Any]) -> torch.Tensor:
    tag = tree[0]
    if len(tree) == 2:
        if tree[1] < 0:
            raise ValueError("a tensor's index is negative")
        tensor: torch.Tensor = reader.tensors[tree[1]]
        if tag == "P" and type(tensor) is not torch.nn.Parameter:
            return torch.nn.Parameter(tensor, requires_grad=tensor.requires_grad)
        return tensor
    _, name, shape, requires_grad, offset, length, *device_type = tree
    dtype, raw = DTYPES[name], reader.blob(offset, length)
    if length == 0:
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        if tensor.numel():
            raise ValueError("a tensor's bytes are missing")
    else:
        # Copy, because the serialized bytes are read-only and may be unaligned.
        tensor = torch.frombuffer(bytearray(raw), dtype=torch.uint8).view(dtype).reshape(shape)
    if device_type:
        accelerator = torch.accelerator.current_accelerator(check_available=True)
        if accelerator is not None and device_type == [accelerator.type]:
            tensor = tensor.to(accelerator.type)  # this worker's device, whichever index the writer had
    if tag == "P":
        return torch.nn.Parameter(tensor, requires_grad=requires_grad)
    tensor.requires_grad_(requires_grad)
    return tensor


def _numpy_dtype(name: str) -> Any:
    import numpy  # needed only if the value contains numpy data

    if not NUMPY_DTYPE.fullmatch(name):  # numpy accepts far more dtype strings, and evaluates some
        raise ValueError(f"unsupported dtype {name!r:.40}")
    return numpy.dtype(name)


def _decode_array(reader: Reader, tree: list[Any]) -> Any:
    import numpy

    _, name, shape, order, offset, length = tree
    dtype = _numpy_dtype(name)
    if math.prod(shape) * dtype.itemsize != length:
        raise ValueError("an array's size does not match its shape")
    out = numpy.empty(shape, dtype=dtype, order=order)
    if length:
        out.reshape(-1, order=order)[...] = numpy.frombuffer(reader.blob(offset, length), dtype=dtype)
    return out


def _decode_scalar(reader: Reader, tree: list[Any]) -> Any:
    import numpy

    dtype = _numpy_dtype(tree[1])
    if dtype.itemsize == 0:
        return dtype.type()
    return numpy.frombuffer(reader.blob(tree[2], tree[3]), dtype=dtype, count=1)[0]


_DECODERS: dict[str, Callable[[Reader, list[Any]], Any]] = {
    "i": lambda _, tree: int(tree[1], 16),
    "f": lambda _, tree: DOUBLE.unpack(bytes.fromhex(tree[1]))[0],
    "c": lambda _, tree: complex(*COMPLEX.unpack(bytes.fromhex(tree[1]))),
    "s": lambda reader, tree: bytes(reader.blob(tree[1], tree[2])).decode("utf-8", "surrogatepass"),
    "b": lambda reader, tree: bytes(reader.blob(tree[1], tree[2])),
    "ba": lambda reader, tree: bytearray(reader.blob(tree[1], tree[2])),
    "l": lambda reader, tree: reader.items(tree),
    "t": lambda reader, tree: tuple(reader.items(tree)),
    "e": lambda reader, tree: set(reader.items(tree)),
    "fe": lambda reader, tree: frozenset(reader.items(tree)),
    "d": lambda reader, tree: dict(reader.pairs(tree)),
    "o": lambda reader, tree: OrderedDict(reader.pairs(tree)),
    "dd": lambda reader, tree: defaultdict(FACTORIES[tree[1]], reader.pairs(tree, 2)),
    "C": _decode_counter,
    "q": lambda reader, tree: deque(reader.items(tree, 2), maxlen=tree[1]),
    "R": _decode_random,
    "S": lambda _, tree: torch.Size(tree[1:]),
    "D": lambda _, tree: DTYPES[tree[1]],
    "V": lambda _, tree: torch.device(tree[1]),
    "T": _decode_tensor,
    "P": _decode_tensor,
    "na": _decode_array,
    "ns": _decode_scalar,
}


_MAX_DEPTH = 200
_JSON_INT = 1 << 63  # larger ints are written in hex: decimal conversion is slow and length-limited

_SORTABLE = {int, str, bytes}
_STRING = {str}

_to_json = json.JSONEncoder(check_circular=False, allow_nan=False, separators=(",", ":")).encode


class UnpackableError(UsageError):
    """A value that cannot be serialized. `path` locates it, for example "scheduler.lr_lambdas[0]"."""

    def __init__(self, path: str, type_name: str) -> None:
        super().__init__(f"{path or 'value'}: {type_name}")
        self.path = path
        self.type_name = type_name


def pack(value: Any) -> tuple[bytes, list[torch.Tensor]]:
    """Serialize `value` to bytes that refer to the returned tensors by index. The tensors are not copied.

    Shared references are preserved only for tensors. Raises UnpackableError.
    """
    return _pack(value, inline=False)


def unpack(data: Segment, tensors: Sequence[torch.Tensor]) -> Any:
    """Deserialize a result of `pack`, using `tensors` without copying. Raises WireError for malformed data."""
    try:
        magic, length = HEAD.unpack_from(data)
        if magic != MAGIC or HEAD.size + length > len(data):
            raise ValueError("invalid header")
        text = bytes(data[HEAD.size : HEAD.size + length])
        return Reader(memoryview(data)[HEAD.size + length :], tensors).read(json.loads(text))
    except (
        ValueError,
        TypeError,
        LookupError,
        RecursionError,
        OverflowError,
        RuntimeError,
        struct.error,
    ) as error:
        raise WireError(f"serialized state is malformed: {type(error).__name__}: {error}") from None


def to_bytes(value: Any) -> bytes:
    """Serialize `value` to self-contained bytes, copying tensors from any device. Raises UnpackableError."""
    return _pack(value, inline=True)[0]


def to_segments(value: Any) -> list[Segment]:
    """Like `to_bytes`, but detach tensors and return segments. Large segments share memory with `value`."""
    return _segments(_Writer(inline=True, detach=True), value)


def to_comparable(value: Any) -> bytes:
    """Like `to_bytes`, but equal sets give equal bytes whatever their iteration order. For comparison only."""
    return _pack(value, inline=True, comparable=True)[0]


def from_bytes(data: Segment) -> Any:
    """Deserialize a result of `to_bytes`. Tensors are contiguous and keep their device type. Raises
    WireError.
    """
    return unpack(data, ())


# ---- encoding -----------------------------------------------------------------------------------------


class _UnsupportedValueError(Exception):
    """Raised for an unsupported value. `_locate_error` finds its path afterwards."""


class _Writer:
    """Builds the JSON tree and collects the raw bytes and tensors that it refers to."""

    def __init__(self, inline: bool, comparable: bool = False, detach: bool = False) -> None:
        self.inline = inline
        self.comparable = comparable
        self.detach = detach
        self.blobs: list[Segment] = []
        self.on_device: dict[torch.device, dict[int, torch.Tensor]] = {}  # by position in `blobs`
        self.offset = 0
        self.tensors: list[torch.Tensor] = []
        self.indices: dict[int, int] = {}
        self.depth = 0

    def write(self, value: Any) -> Any:
        kind = type(value)
        if value is None or kind is bool:
            return value
        encode = _ENCODERS.get(kind)
        if encode is None:
            return _encode_numpy(self, value)
        return encode(self, value)

    def blob(self, data: Segment) -> tuple[int, int]:
        offset, length = self.offset, len(data)
        self.blobs.append(data)
        self.offset = offset + length
        return offset, length

    def device_blob(self, tensor: torch.Tensor) -> tuple[int, int]:
        """Reserve room for a tensor that is copied later, together with the others on its device."""
        offset, length = self.offset, tensor.nbytes
        if length:
            self.on_device.setdefault(tensor.device, {})[len(self.blobs)] = tensor
            self.blobs.append(b"")
            self.offset += length
        return offset, length

    def sequence(self, tag: str, values: Iterable[Any]) -> list[Any]:
        self.descend()
        write = self.write
        out = [tag, *[write(value) for value in values]]
        self.depth -= 1
        return out

    def pairs(self, head: list[Any], values: Mapping[Any, Any]) -> list[Any]:
        self.descend()
        for key, value in values.items():
            head.append(self.write(key))
            head.append(self.write(value))
        self.depth -= 1
        return head

    def descend(self) -> None:
        self.depth += 1
        if self.depth > _MAX_DEPTH:
            raise _UnsupportedValueError


def _pack(value: Any, inline: bool, comparable: bool = False) -> tuple[bytes, list[torch.Tensor]]:
    writer = _Writer(inline, comparable)
    return b"".join(_segments(writer, value)), writer.tensors


def _segments(writer: _Writer, value: Any) -> list[Segment]:
    try:
        text = _to_json(writer.write(value)).encode()
    except _UnsupportedValueError:
        raise _locate_error(value, "", detach=writer.detach) from None
    for pending in writer.on_device.values():
        for position, data in zip(pending, device_bytes(list(pending.values())), strict=True):
            writer.blobs[position] = data
    return [HEAD.pack(MAGIC, len(text)), text, *writer.blobs]


def _encode_int(writer: _Writer, value: int) -> Any:
    return value if -_JSON_INT <= value < _JSON_INT else ["i", hex(value)]


def _encode_float(writer: _Writer, value: float) -> Any:
    # JSON uses repr, which is exact for finite numbers. Others are stored as bits to preserve a NaN's
    # payload.
    return value if value - value == 0.0 else ["f", DOUBLE.pack(value).hex()]


def _encode_str(writer: _Writer, value: str) -> Any:
    if value.isascii():
        return value
    try:
        value.encode()
    except UnicodeEncodeError:  # lone surrogates (file names): JSON would join two of them into one character
        return ["s", *writer.blob(value.encode("utf-8", "surrogatepass"))]
    return value


def _encode_tuple(writer: _Writer, value: tuple[Any, ...]) -> Any:
    if len(value) == 3 and type(value[1]) is tuple and len(value[1]) == RANDOM_WORDS:
        words = value[1]
        if value[0] == RANDOM_VERSION and set(map(type, words)) == {int}:
            try:
                packed = array("I", words).tobytes()
            except OverflowError:
                pass
            else:
                return ["R", writer.write(value[2]), *writer.blob(packed)]
    return writer.sequence("t", value)


def _encode_set(writer: _Writer, value: set[Any] | frozenset[Any]) -> Any:
    items: Iterable[Any] = value  # iteration order, which a set built in this order usually preserves
    if writer.comparable:  # the order of equal sets depends on their history and on the hash seed
        kinds = set(map(type, value))
        items = sorted(value, key=None if len(kinds) == 1 and kinds <= _SORTABLE else to_comparable)
    return writer.sequence("e" if type(value) is set else "fe", items)


def _are_ascii(values: Collection[Any]) -> bool:
    return _STRING.issuperset(map(type, values)) and all(map(str.isascii, values))


def _encode_dict(writer: _Writer, value: dict[Any, Any]) -> Any:
    if not _are_ascii(value):
        return writer.pairs(["d"], value)
    writer.descend()
    write = writer.write
    # A mirror writes a string for each parameter at every step.
    out = dict(value) if _are_ascii(value.values()) else {key: write(item) for key, item in value.items()}
    writer.depth -= 1
    return out


def _encode_defaultdict(writer: _Writer, value: defaultdict[Any, Any]) -> Any:
    try:
        name = FACTORY_NAMES[value.default_factory]
    except (KeyError, TypeError):
        raise _UnsupportedValueError from None
    return writer.pairs(["dd", name], value)


def _encode_deque(writer: _Writer, value: deque[Any]) -> Any:
    out = writer.sequence("q", value)
    out.insert(1, value.maxlen)
    return out


def _encode_tensor(writer: _Writer, value: torch.Tensor) -> Any:
    if writer.detach and (value.requires_grad or type(value) is not torch.Tensor):
        value = value.detach()
    if value.layout is not torch.strided or value.is_quantized or not value.is_leaf:
        raise _UnsupportedValueError
    tag = "P" if type(value) is torch.nn.Parameter else "T"
    if not writer.inline:
        index = writer.indices.setdefault(id(value), len(writer.tensors))
        if index == len(writer.tensors):
            writer.tensors.append(value)
        return [tag, index]
    head = [tag, str(value.dtype)[6:], list(value.shape), value.requires_grad]
    if value.is_cpu:
        return [*head, *writer.blob(host_bytes(value))]
    return [*head, *writer.device_blob(value), value.device.type]


def _encode_numpy(writer: _Writer, value: Any) -> Any:
    numpy = sys.modules.get("numpy")  # a numpy value can exist only if numpy is imported
    if numpy is None or not isinstance(value, (numpy.ndarray, numpy.generic)):
        raise _UnsupportedValueError
    if not NUMPY_DTYPE.fullmatch(value.dtype.str):
        raise _UnsupportedValueError
    if type(value) is numpy.ndarray:
        order = "F" if value.flags.fnc else "C"
        raw = value.tobytes(order) if value.nbytes < VIEW_BYTES else value.ravel(order).view("u1").data
        return ["na", value.dtype.str, list(value.shape), order, *writer.blob(raw)]
    if isinstance(value, numpy.generic) and type(value) is value.dtype.type:
        return ["ns", value.dtype.str, *writer.blob(value.tobytes())]
    raise _UnsupportedValueError


_ENCODERS: dict[type, Callable[[_Writer, Any], Any]] = {
    int: _encode_int,
    float: _encode_float,
    complex: lambda _, value: ["c", COMPLEX.pack(value.real, value.imag).hex()],
    str: _encode_str,
    bytes: lambda writer, value: ["b", *writer.blob(value)],
    bytearray: lambda writer, value: ["ba", *writer.blob(bytes(value))],
    list: lambda writer, value: writer.sequence("l", value),
    tuple: _encode_tuple,
    set: _encode_set,
    frozenset: _encode_set,
    dict: _encode_dict,
    OrderedDict: lambda writer, value: writer.pairs(["o"], value),
    defaultdict: _encode_defaultdict,
    Counter: lambda writer, value: writer.pairs(["C"], value),
    deque: _encode_deque,
    torch.Size: lambda writer, value: ["S", *value],
    torch.dtype: lambda _, value: ["D", str(value)[6:]],
    torch.device: lambda _, value: ["V", str(value)],
    torch.Tensor: _encode_tensor,
    torch.nn.Parameter: _encode_tensor,
}


def _locate_error(value: Any, path: str, depth: int = 0, detach: bool = False) -> UnpackableError:
    """Return an error that gives the path of the unsupported part of `value`."""
    kind = type(value)
    if depth >= _MAX_DEPTH:
        return UnpackableError(
            path[:60] + "...",
            f"{kind.__qualname__} that is self-referential or nested deeper than {_MAX_DEPTH}",
        )
    parts: Iterable[tuple[str, Any]] = ()
    if kind in (dict, OrderedDict, defaultdict, Counter):
        steps = [(_step(key), key, item) for key, item in value.items()]
        parts = [pair for step, key, item in steps for pair in ((f"{step} (the key)", key), (step, item))]
    elif kind in (list, tuple, deque):
        parts = ((f"[{index}]", item) for index, item in enumerate(value))
    elif kind in (set, frozenset):
        parts = (("{}", item) for item in value)
    for step, part in parts:
        writer = _Writer(inline=False, detach=detach)
        writer.depth = depth + 1
        try:
            writer.write(part)
        except _UnsupportedValueError:
            return _locate_error(part, path + (step if path else step.removeprefix(".")), depth + 1, detach)
    name = kind.__qualname__
    if kind is defaultdict:
        name = f"defaultdict of {getattr(value.default_factory, '__qualname__', value.default_factory)!r}"
    elif kind is torch.Tensor or kind is torch.nn.Parameter:
        name = f"{name} ({'part of an autograd graph; detach it' if not value.is_leaf else value.layout})"
    elif hasattr(value, "dtype"):
        name = f"{name} of {value.dtype}"
    return UnpackableError(path, name)


def _step(key: Any) -> str:
    return f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r:.60}]"
