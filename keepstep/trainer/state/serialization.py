"""The state of a user's objects as bytes and tensors, and back, exactly and without pickle.

Data only: what a value does (functions, generators, objects with code) is refused by its path, never
guessed. The bytes' layout stands in `values_format`.

Packed values back into objects: a table of what each tag becomes. It trusts no number that it reads.
"""

from __future__ import annotations

import json
import math
import struct
import sys
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch

from keepstep.errors import UsageError, WireError
from keepstep.trainer.state.tensor_bytes import device_bytes, host_bytes
from keepstep.trainer.state.value_format import (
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
    """Rebuilds values from the text's tree, the raw bytes and the tensors."""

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
        # a copy: writable, and aligned, which the packed bytes are not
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
    import numpy  # what was packed from numpy needs numpy here as well

    if not NUMPY_DTYPE.fullmatch(name):  # numpy's own grammar for dtypes is far wider, and evaluates text
        raise ValueError(f"{name!r:.40} is no plain dtype")
    return numpy.dtype(name)


def _decode_array(reader: Reader, tree: list[Any]) -> Any:
    import numpy

    _, name, shape, order, offset, length = tree
    dtype = _numpy_dtype(name)
    if math.prod(shape) * dtype.itemsize != length:
        raise ValueError("an array's bytes do not fill its shape")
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
_JSON_INT = 1 << 63  # larger ints go as hexadecimal: decimal text is slow, and of limited length in Python

_SORTABLE = {int, str, bytes}

_text_of = json.JSONEncoder(check_circular=False, allow_nan=False, separators=(",", ":")).encode


class UnpackableError(UsageError):
    """A value that is no data. `path` says where it stands ("scheduler.lr_lambdas[0]"), `type_name` what it is."""

    def __init__(self, path: str, type_name: str) -> None:
        super().__init__(f"{path or 'value'}: {type_name}")
        self.path = path
        self.type_name = type_name


def pack(value: Any) -> tuple[bytes, list[torch.Tensor]]:
    """The value as bytes that refer to the listed tensors by index; the tensors are not copied.

    Equal objects that were one object become several; tensors stay one. Raises UnpackableError.
    """
    return _pack(value, inline=False)


def unpack(data: Segment, tensors: Sequence[torch.Tensor]) -> Any:
    """What `pack` was given, around these very tensors. Raises WireError when the bytes are malformed."""
    try:
        magic, length = HEAD.unpack_from(data)
        if magic != MAGIC or HEAD.size + length > len(data):
            raise ValueError("not packed values")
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
        raise WireError(f"packed values are malformed: {type(error).__name__}: {error}") from None


def to_bytes(value: Any) -> bytes:
    """The value as self-contained bytes, tensors included (copied from any device). Raises UnpackableError."""
    return _pack(value, inline=True)[0]


def to_segments(value: Any) -> list[Segment]:
    """As `to_bytes`, in parts and with tensors detached. Large parts share memory with `value`."""
    return _segments(_Writer(inline=True, detach=True), value)


def to_comparable(value: Any) -> bytes:
    """As `to_bytes`, with equal bytes for equal sets, however they are walked through. Not to be read back."""
    return _pack(value, inline=True, comparable=True)[0]


def from_bytes(data: Segment) -> Any:
    """What `to_bytes` was given; tensors come back contiguous, on their type of device. Raises WireError."""
    return unpack(data, ())


# ---- packing ------------------------------------------------------------------------------------------


class _RefusedError(Exception):
    """This value is no data. Where it stands is found out afterwards, by `_blame`."""


class _Writer:
    """Collects raw bytes and tensors while the tree for the text is built."""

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
        self.deeper()
        write = self.write
        out = [tag, *[write(value) for value in values]]
        self.depth -= 1
        return out

    def pairs(self, head: list[Any], values: Mapping[Any, Any]) -> list[Any]:
        self.deeper()
        for key, value in values.items():
            head.append(self.write(key))
            head.append(self.write(value))
        self.depth -= 1
        return head

    def deeper(self) -> None:
        self.depth += 1
        if self.depth > _MAX_DEPTH:
            raise _RefusedError


def _pack(value: Any, inline: bool, comparable: bool = False) -> tuple[bytes, list[torch.Tensor]]:
    writer = _Writer(inline, comparable)
    return b"".join(_segments(writer, value)), writer.tensors


def _segments(writer: _Writer, value: Any) -> list[Segment]:
    try:
        text = _text_of(writer.write(value)).encode()
    except _RefusedError:
        raise _blame(value, "", detach=writer.detach) from None
    for pending in writer.on_device.values():
        for position, data in zip(pending, device_bytes(list(pending.values())), strict=True):
            writer.blobs[position] = data
    return [HEAD.pack(MAGIC, len(text)), text, *writer.blobs]


def _encode_int(writer: _Writer, value: int) -> Any:
    return value if -_JSON_INT <= value < _JSON_INT else ["i", hex(value)]


def _encode_float(writer: _Writer, value: float) -> Any:
    # repr, JSON's way, is exact for finite numbers; a NaN also has bits to keep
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
    items: Iterable[Any] = value  # as it is walked through: a copy filled in that order mostly has it, too
    if writer.comparable:  # two equal sets may have lived differently, or in processes that hash differently
        kinds = set(map(type, value))
        items = sorted(value, key=None if len(kinds) == 1 and kinds <= _SORTABLE else to_comparable)
    return writer.sequence("e" if type(value) is set else "fe", items)


def _encode_dict(writer: _Writer, value: dict[Any, Any]) -> Any:
    for key in value:
        if type(key) is not str or not key.isascii():
            return writer.pairs(["d"], value)
    writer.deeper()
    write = writer.write
    out = {key: write(item) for key, item in value.items()}
    writer.depth -= 1
    return out


def _encode_defaultdict(writer: _Writer, value: defaultdict[Any, Any]) -> Any:
    try:
        name = FACTORY_NAMES[value.default_factory]
    except (KeyError, TypeError):
        raise _RefusedError from None
    return writer.pairs(["dd", name], value)


def _encode_deque(writer: _Writer, value: deque[Any]) -> Any:
    out = writer.sequence("q", value)
    out.insert(1, value.maxlen)
    return out


def _encode_tensor(writer: _Writer, value: torch.Tensor) -> Any:
    if writer.detach and (value.requires_grad or type(value) is not torch.Tensor):
        value = value.detach()
    if value.layout is not torch.strided or value.is_quantized or not value.is_leaf:
        raise _RefusedError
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
    numpy = sys.modules.get("numpy")  # a numpy value exists only where numpy is loaded
    if numpy is None or not isinstance(value, (numpy.ndarray, numpy.generic)):
        raise _RefusedError
    if not NUMPY_DTYPE.fullmatch(value.dtype.str):
        raise _RefusedError
    if type(value) is numpy.ndarray:
        order = "F" if value.flags.fnc else "C"
        raw = value.tobytes(order) if value.nbytes < VIEW_BYTES else value.ravel(order).view("u1").data
        return ["na", value.dtype.str, list(value.shape), order, *writer.blob(raw)]
    if isinstance(value, numpy.generic) and type(value) is value.dtype.type:
        return ["ns", value.dtype.str, *writer.blob(value.tobytes())]
    raise _RefusedError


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


def _blame(value: Any, path: str, depth: int = 0, detach: bool = False) -> UnpackableError:
    """The error for a refused value: walks down to the part that cannot be packed."""
    kind = type(value)
    if depth >= _MAX_DEPTH:
        return UnpackableError(
            path[:60] + "...", f"{kind.__qualname__} nested deeper than {_MAX_DEPTH}, or in itself"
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
        except _RefusedError:
            return _blame(part, path + (step if path else step.removeprefix(".")), depth + 1, detach)
    name = kind.__qualname__
    if kind is defaultdict:
        name = f"defaultdict of {getattr(value.default_factory, '__qualname__', value.default_factory)!r}"
    elif kind is torch.Tensor or kind is torch.nn.Parameter:
        name = f"{name} ({'with a graph: detach it' if not value.is_leaf else value.layout})"
    elif hasattr(value, "dtype"):
        name = f"{name} of {value.dtype}"
    return UnpackableError(path, name)


def _step(key: Any) -> str:
    return f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r:.60}]"
