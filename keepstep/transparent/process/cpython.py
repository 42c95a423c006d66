"""The access that snapshots need to CPython's private memory layout: frames, generators, containers and text files.

The offsets are those of 64-bit CPython 3.11 to 3.15 with a GIL. Call `why_frames_cannot_be_copied` first.
The layout of built-in functions is in `keepstep/patching/builtin_functions.py`, which has a self-test of its own.
"""

from __future__ import annotations

import contextvars
import ctypes
import dis
import functools
import gc
import io
import itertools
import mmap
import os
import struct
import sys
import sysconfig
import types
import weakref
import zlib
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

_MINOR = sys.version_info[1]
_WORD = 8
_FRAME_DATA = 24  # PyFrameObject.f_frame
_PREVIOUS, _GLOBALS = (48, 8) if _MINOR == 11 else (8, 24)  # _PyInterpreterFrame
_INSTRUCTION, _STACK_TOP, _IS_ENTRY = 56, 64, 68
_OWNER, _SLOTS = (70, 72) if _MINOR < 14 else (74, 80)
# From 3.14 on, the low bits of a frame's slot mark a reference that is not counted, or an integer without an object.
_UNCOUNTED, _INTEGER = (0 if _MINOR < 14 else 1), 3
_RAW_INTEGER = "<tagged integer>"
_OWNED_BY_C = 3
_GENERATOR_EXCEPTION, _GENERATOR_STATE, _GENERATOR_FRAME = (48, 75, 80) if _MINOR == 11 else (40, 67, 72)
# The states of a generator are numbered in the order created, suspended, running, finished.
_GENERATOR_RUNNING = 0 if _MINOR < 15 else 4
_ITEMS = _DICT_VERSION = 24  # PyListObject.ob_item, PyDictObject.ma_version_tag or _ma_watcher_tag
_TUPLE_HASH, _TUPLE_ITEMS = 24, (24 if _MINOR < 14 else 32)
_SET_FILL, _SET_MASK, _SET_TABLE, _SET_FINGER, _SET_SMALL_TABLE, _SET_SMALL_SLOTS = 16, 32, 40, 56, 64, 8
_DICT_VALUES, _MANAGED_DICT, _HAS_MANAGED_DICT = 40, -24, 1 << 4
_REFERENT = 16  # PyWeakReference.wr_object
_CONTEXT_DEFAULT, _TOKEN_OLD_VALUE = 24, 32  # PyContextVar.var_default, PyContextToken.tok_oldval
_ORDERED_ITERATOR_KIND = 16  # odictiterobject.kind
_BUFFER_WORDS, _ANY_BUFFER = 10, 0x11C  # Py_buffer, PyBUF_FULL_RO
_DECODER, _NEWLINE, _TELLING = 56, 64, 95  # textio
_DECODED, _DECODED_USED = 120, 128

_NO_SUCCESSOR = frozenset(
    {"RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"}
    | {"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"}
)
_CALLS = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION_EX"})
_INDEXED_TYPES = (list, tuple, str, bytes)  # those with `_tp_iteritem`

#: Whether `gc.get_referents` omits the values of a dict that shares them with an instance.
DICTS_HIDE_VALUES = _MINOR >= 13
#: The number of slots that a `for` loop or a `yield from` takes. See `with_iterators`.
LOOP_SLOTS = 1 if _MINOR < 15 else 2
#: Stands for a slot that holds no object.
EMPTY: Any = type("Empty", (), {"__slots__": ()})()

_word = ctypes.c_size_t.from_address
_object, _SIZE = ctypes.py_object, ctypes.c_size_t
_OBJECTS = _object * (1 << 40)  # making an array type for each length would be slow


@functools.cache
def _api(name: str, result: Any, *arguments: Any) -> Any:
    """Return a function of the interpreter, with a prototype that no other user of ctypes can change."""
    return ctypes.PYFUNCTYPE(result, *arguments)((name, ctypes.pythonapi))


def _read(address: int) -> Any:
    return _object.from_address(address).value if _word(address).value else EMPTY


def _write(address: int, value: object, *, initialized: bool = True) -> None:
    old = _read(address) if initialized else EMPTY
    if value is not EMPTY:
        leak(value)
    _word(address).value = 0 if value is EMPTY else id(value)
    if old is not EMPTY:
        _api("Py_DecRef", None, _object)(_object(old))


# ---- objects ------------------------------------------------------------------------------------


def leak(obj: object) -> None:
    """Keep `obj` alive for ever, so that its finalizer does not even run at exit."""
    _api("Py_IncRef", None, _object)(_object(obj))


def objects_at(addresses: array[int]) -> list[Any]:
    """Return the objects at `addresses`, all of which must be alive."""
    return _OBJECTS.from_address(addresses.buffer_info()[0])[: len(addresses)]


def instance_dict(obj: object) -> dict[str, Any]:
    """Return the attribute dict of `obj`, even if its class overrides `__dict__` or `__getattribute__`."""
    return _api("PyObject_GenericGetDict", _object, _object, ctypes.c_void_p)(_object(obj), None)


def set_instance_dict(obj: object, attributes: dict[str, Any]) -> None:
    if _MINOR >= 13 and type(obj).__dictoffset__ < 0:
        # The generic function would leave the instance reading the values that it stores inline.
        descriptors = (vars(base).get("__dict__") for base in type(obj).__mro__)
        if descriptor := next((one for one in descriptors if type(one) is types.GetSetDescriptorType), None):
            return descriptor.__set__(obj, attributes)
    function = _api("PyObject_GenericSetDict", ctypes.c_int, _object, _object, ctypes.c_void_p)
    function(_object(obj), _object(attributes), None)


def referent(reference: object) -> object:
    """Return the target of a weak reference or proxy, or None."""
    return _read(id(reference) + _REFERENT)


def replace_field(obj: object, old: object, new: object) -> None:
    """Make the C field of `obj` that refers to `old` refer to `new`."""
    fields = range(id(obj) + 2 * _WORD, id(obj) + type(obj).__basicsize__, _WORD)
    _write(next(field for field in fields if _word(field).value == id(old)), new)


def swap_fields(first: object, second: object) -> None:
    """Exchange the C fields of two objects of one type that has neither attributes nor weak references."""
    assert type(first) is type(second)
    ours, theirs = native_fields(first), native_fields(second)
    ctypes.memmove(id(first) + object.__basicsize__, theirs, len(theirs))
    ctypes.memmove(id(second) + object.__basicsize__, ours, len(ours))


def buffer_address(exporter: object) -> int:
    """Return where the memory of an object that supports the buffer protocol starts."""
    buffer = array("Q", bytes(_BUFFER_WORDS * _WORD))
    at = buffer.buffer_info()[0]
    _api("PyObject_GetBuffer", ctypes.c_int, _object, _SIZE, ctypes.c_int)(_object(exporter), at, _ANY_BUFFER)
    address = buffer[0]
    _api("PyBuffer_Release", None, _SIZE)(at)
    return address


def is_struct_sequence(cls: type) -> bool:
    """Return whether `cls` is a named tuple that is defined in C."""
    return (
        cls.__base__ is tuple
        and type(vars(cls).get("__repr__")) is types.WrapperDescriptorType
        and "n_fields" in vars(cls)
    )


def read_tuple_item(items: tuple[Any, ...], index: int) -> Any:
    """Return an item, which in a struct sequence may lie beyond the length."""
    return _read(id(items) + _TUPLE_ITEMS + _WORD * index)


def write_tuple_item(items: tuple[Any, ...], index: int, value: object) -> None:
    _write(id(items) + _TUPLE_ITEMS + _WORD * index, value)


def forget_tuple_hashes(objects: Iterable[object]) -> None:
    """Have the tuples among `objects` compute their hashes again, which they cache from 3.14 on."""
    for obj in objects if _MINOR >= 14 else ():
        if issubclass(type(obj), tuple):
            _word(id(obj) + _TUPLE_HASH).value = -1


def ordered_iterator_kind(iterator: object) -> tuple[str, bool]:
    """Return which view of an OrderedDict an iterator runs over, and whether it runs backwards."""
    kind = ctypes.c_int.from_address(id(iterator) + _ORDERED_ITERATOR_KIND).value
    return ("keys", "values", "items")[(kind >> 1) - 1], bool(kind & 1)


def read_context_default(variable: contextvars.ContextVar[Any]) -> Any:
    return _read(id(variable) + _CONTEXT_DEFAULT)


def write_context_default(variable: contextvars.ContextVar[Any], value: object) -> None:
    _write(id(variable) + _CONTEXT_DEFAULT, value)


def read_token(token: contextvars.Token[Any]) -> Any:
    """Return the value that a reset with `token` sets, or EMPTY if it removes the value."""
    return _read(id(token) + _TOKEN_OLD_VALUE)


def write_token(token: contextvars.Token[Any], value: object) -> None:
    _write(id(token) + _TOKEN_OLD_VALUE, value)


def read_cache(wrapper: object) -> tuple[Any, object, dict[Any, Any], list[Any]]:
    """Return the function, keyword mark and dict of an `lru_cache`, and a bounded one's keys and results in turn."""
    _, *links, cache, function, mark, _, _, _ = gc.get_referents(wrapper)
    del links[2::3]  # the type of each link
    return function, mark, cache, links


def read_batched(batched: object) -> tuple[Any, int, bool]:
    """Return the iterator (or EMPTY), the size and `strict` of an `itertools.batched`, which cannot be pickled."""
    iterator, size, strict = (id(batched) + _WORD * i for i in (2, 3, 4))
    return _read(iterator), _word(size).value, _MINOR >= 13 and ctypes.c_bool.from_address(strict).value


def read_pairwise(pairs: object) -> tuple[Any, Any]:
    """Return the iterator and the last item of an `itertools.pairwise`, which cannot be pickled. Both may be EMPTY."""
    return _read(id(pairs) + 2 * _WORD), _read(id(pairs) + 3 * _WORD)


def write_pairwise(pairs: object, source: object, last: object) -> None:
    _write(id(pairs) + 2 * _WORD, source)
    _write(id(pairs) + 3 * _WORD, last)


def size_address(container: object) -> int:
    """Return the address of the length of a list, set or deque."""
    return id(container) + (_SET_FILL + _WORD if issubclass(type(container), set) else 2 * _WORD)


def state_offsets(cls: type) -> Sequence[int] | None:
    """Return the offsets of the words that change with an instance or container, apart from its `item_memory`.

    Returns None if the place of its attribute dict varies. A dict also needs `enable_dict_versions`.
    """
    if cls is dict:
        return (_DICT_VERSION,)
    if cls is list:
        return (2 * _WORD, _ITEMS)
    fields = range(_WORD, cls.__basicsize__ - _WORD + 1, _WORD)
    if cls.__flags__ & _HAS_MANAGED_DICT:
        return (_MANAGED_DICT, *fields)
    return fields if cls.__dictoffset__ >= 0 else None


def item_memory(obj: Any) -> tuple[int, int]:
    """Return the address and size of memory outside a container that can change while its own words do not."""
    cls = type(obj)
    if issubclass(cls, list):
        return _word(id(obj) + _ITEMS).value, list.__len__(obj) * _WORD
    if issubclass(cls, set):
        return _word(id(obj) + _SET_TABLE).value, (_word(id(obj) + _SET_MASK).value + 1) * 2 * _WORD
    # An instance writes to the values that it shares with its dict without changing the version tag.
    if DICTS_HIDE_VALUES and issubclass(cls, dict) and (values := _word(id(obj) + _DICT_VALUES).value):
        return values, (1 + ctypes.c_uint8.from_address(values).value) * _WORD
    return 0, 0


def native_fields(obj: object) -> bytes:
    """Return the C fields of `obj`, such as an iterator's position."""
    return ctypes.string_at(id(obj) + object.__basicsize__, type(obj).__basicsize__ - object.__basicsize__)


def item_addresses(items: list[Any]) -> bytes:
    """Return the addresses of the items of a list that no other thread uses."""
    return ctypes.string_at(_word(id(items) + _ITEMS).value, len(items) * _WORD) if items else b""


def holds_items(address: int, items: list[Any]) -> bool:
    """Return whether the pointers at `address` are those of `items`."""
    compare = _api("memcmp", ctypes.c_int, _SIZE, _SIZE, _SIZE)
    return not compare(address, _word(id(items) + _ITEMS).value, len(items) * _WORD)


def same_items(sequence: Any, items: list[Any]) -> bool:
    """Return whether a list or tuple holds the very objects of `items`, which no other thread uses."""
    if issubclass(type(sequence), tuple):
        return tuple.__len__(sequence) == len(items) and holds_items(id(sequence) + _TUPLE_ITEMS, items)
    compare = _api("memcmp", ctypes.c_int, _SIZE, _SIZE, _SIZE)
    theirs, ours, length = _word(id(sequence) + _ITEMS), _word(id(items) + _ITEMS), len(items)
    size = ctypes.c_ssize_t.from_address(id(sequence) + 2 * _WORD)
    # Threads switch only at calls and loops, so none can resize the list between these reads and the comparison.
    return size.value == length and not compare(theirs.value, ours.value, length * _WORD)


def holds_items_at(sequence: list[Any], start: int, items: list[Any]) -> bool:
    """Like `same_items`, for the part of a list that begins at `start`."""
    compare = _api("memcmp", ctypes.c_int, _SIZE, _SIZE, _SIZE)
    theirs, ours, length = _word(id(sequence) + _ITEMS), _word(id(items) + _ITEMS), len(items)
    size = ctypes.c_ssize_t.from_address(id(sequence) + 2 * _WORD)
    return size.value >= start + length and not compare(
        theirs.value + start * _WORD, ours.value, length * _WORD
    )


# Of a PyDictKeysObject: log2 of the bytes of its index, its kind, and its number of entries. The index and entries follow.
_KEYS_HEADER = struct.Struct("9xBB13xq")
_ENTRY_WORDS = {0: 3, 1: 2}  # by kind: hash, key and value, or no hash if all keys are strings


def dict_entries(dictionary: dict[Any, Any], start: int, count: int) -> bytes | None:
    """Return the memory of consecutive entries, or None if the dict has gaps, shares its keys or is too short."""
    keys = _word(id(dictionary) + _DICT_VALUES - _WORD)
    address = keys.value
    header = (ctypes.c_char * _KEYS_HEADER.size).from_address(address)
    # Another thread may resize the dict at any call, so no call is between a test of the address and its use.
    if keys.value != address:
        return None
    fields = header.raw
    log2_index_bytes, kind, length = _KEYS_HEADER.unpack(fields)
    if kind not in _ENTRY_WORDS or not start + count <= length == dict.__len__(dictionary):
        return None
    entry_bytes = _ENTRY_WORDS[kind] * _WORD
    first = address + _KEYS_HEADER.size + (1 << log2_index_bytes) + start * entry_bytes
    entries = (ctypes.c_char * (count * entry_bytes)).from_address(first)
    return entries.raw if keys.value == address and header.raw == fields else None


def are_entries_of(entries: bytes, items: list[Any]) -> bool:
    """Return whether a result of `dict_entries` refers to `items`, which are keys and values in turn."""
    words = array("Q", entries)
    if len(words) > len(items):
        del words[::3]
    return words.tobytes() == item_addresses(items)


# ---- dict versions ------------------------------------------------------------------------------

# From 3.14 on, a dict has no version tag, but leaves bits 12 to 63 of its word unused. A dict watcher counts writes there:
#
#     int count_write(int event, PyDictObject *dict, ...) { dict->_ma_watcher_tag += 1 << 12; return 0; }
#
# It cannot be a Python function, which would let signal handlers and other threads run in the middle of a write.
_COUNT_WRITE = {
    # endbr64; add qword ptr [rsi + 24], 4096; xor eax, eax; ret
    "x86_64": "f30f1efa 4881461800100000 31c0 c3",
    # ldr x9, [x1, 24]; add x9, x9, 4096; str x9, [x1, 24]; mov w0, 0; ret
    "aarch64": "290c40f9 29054091 290c00f9 00008052 c0035fd6",
}
# The upper half of each dict's first version. They lie far apart, because a dict may get the address of another.
_first_versions = itertools.count(1, 0x9E3779B1)


@functools.cache
def _dict_watcher() -> int:
    """Register the watcher for the life of the process, and return its number."""
    code, integer = bytes.fromhex(_COUNT_WRITE[os.uname().machine]), ctypes.c_int
    allocate = _api("mmap", ctypes.c_ssize_t, _SIZE, _SIZE, integer, integer, integer, _SIZE)
    page = allocate(0, len(code), mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANON, -1, 0)
    if page == -1:
        raise MemoryError
    ctypes.memmove(page, code, len(code))
    if _api("mprotect", integer, _SIZE, _SIZE, integer)(page, len(code), mmap.PROT_READ | mmap.PROT_EXEC):
        raise PermissionError("this system forbids executable memory: use Python 3.13 or earlier")
    return _api("PyDict_AddWatcher", integer, _SIZE)(page)


def enable_dict_versions(dictionaries: Iterable[dict[Any, Any]]) -> None:
    """Make sure that each dict's version changes with every write from now on."""
    if _MINOR < 14:
        return
    watcher, watch = _dict_watcher(), _api("PyDict_Watch", ctypes.c_int, ctypes.c_int, _SIZE)
    for dictionary in dictionaries:
        version = id(dictionary) + _DICT_VERSION
        if not _word(version).value >> watcher & 1:
            watch(watcher, id(dictionary))
            ctypes.c_uint32.from_address(version + _WORD // 2).value = next(_first_versions)


def dict_version_address(dictionary: dict[Any, Any]) -> int:
    """Return the address of a 64-bit number that changes whenever the dict does."""
    enable_dict_versions((dictionary,))
    return id(dictionary) + _DICT_VERSION


def dict_version(dictionary: dict[Any, Any]) -> int:
    return _word(dict_version_address(dictionary)).value


# ---- itertools ----------------------------------------------------------------------------------

# The C fields of the types that Python 3.14 no longer pickles, one word each:
#   O  an object or NULL            n  a size or a long      i  an int
#   T  a tuple that may hold NULL   m  the module's state    -  a pointer that starts as NULL
#   A  an array with an index for each item of the first field
#   R  an array with an index for each item of a result, whose length is the last field but one
_ITERTOOLS_FIELDS = {
    **dict.fromkeys(("chain", "compress", "filterfalse", "starmap", "_grouper"), "OO"),
    **dict.fromkeys(("combinations", "combinations_with_replacement"), "OROni"),
    **dict.fromkeys(("dropwhile", "takewhile"), "OOn"),
    "accumulate": "OOOOm",
    "count": "nOO",
    "cycle": "OOn" if itertools.cycle.__basicsize__ == 5 * _WORD else "OOn-",  # 3.14.0 has an unused flag
    "groupby": "OOOOO-m",
    "islice": "Onnnn",
    "permutations": "OAROni",
    "product": "OAOi",
    "repeat": "On",
    "zip_longest": "nnTTO",
    "_tee": "Oi-m",
    "_tee_dataobject": "OiO" + "O" * 57,
}
_CURRENT_GROUP, _TEE_COUNT = 56, 24  # groupbyobject.currgrouper, teedataobject.numread
_NUMBERS: dict[str, Any] = {"n": ctypes.c_ssize_t, "i": ctypes.c_int}
#: The types for `read_itertool`.
UNPICKLABLE_ITERTOOLS = tuple(getattr(itertools, name) for name in _ITERTOOLS_FIELDS if _MINOR >= 14)


def _itertool_fields(iterator: object) -> tuple[str, list[tuple[str, int]]]:
    """Return the name of an iterator's built-in type, and the letter and address of each field."""
    name = next(base for base in UNPICKLABLE_ITERTOOLS if issubclass(type(iterator), base)).__name__
    return name, list(zip(_ITERTOOLS_FIELDS[name], itertools.count(id(iterator) + 2 * _WORD, _WORD)))


def read_itertool(iterator: object) -> list[Any]:
    """Return the fields of an iterator. Those of a group are followed by whether it is its parent's current one."""
    name, fields = _itertool_fields(iterator)
    if name == "_tee_dataobject":  # the rest of its items is not initialized
        del fields[3 + ctypes.c_int.from_address(id(iterator) + _TEE_COUNT).value :]
    pointers = {_word(address).value for letter, address in fields if letter in "OT"}
    if not pointers <= {0, *map(id, gc.get_referents(iterator))}:
        raise TypeError(f"this Python build has an unknown layout of itertools.{name}")
    values: list[Any] = []
    for letter, address in fields:
        if letter in _NUMBERS:
            values.append(_NUMBERS[letter].from_address(address).value)
        elif letter in "AR":
            length = len(values[0]) if letter == "A" else _word(fields[-2][1]).value
            values.append(ctypes.string_at(_word(address).value, length * _WORD))
        elif letter == "T":
            items = _read(address)
            values.append(tuple(read_tuple_item(items, index) for index in range(len(items))))
        else:
            values.append(_read(address) if letter == "O" else None)
    if name == "_grouper":
        values.append(_word(id(values[0]) + _CURRENT_GROUP).value == id(iterator))
    elif name == "zip_longest":  # it keeps an old result only to reuse the memory
        values[3] = (None,) * values[0]
    return values


def build_itertool(cls: type, *values: Any) -> object:
    """The inverse of `read_itertool`. Checkpoints store the name of this function."""
    iterator = _api("PyType_GenericAlloc", _object, _SIZE, _SIZE)(id(cls), 0)
    name, fields = _itertool_fields(iterator)
    for (letter, address), value in zip(fields, values, strict=False):
        if letter in _NUMBERS:
            _NUMBERS[letter].from_address(address).value = value
        elif letter in "AR":
            if not (memory := _api("PyMem_Malloc", _SIZE, _SIZE)(len(value))):
                raise MemoryError
            _word(address).value = ctypes.memmove(memory, value, len(value))
        elif letter == "T":
            _write(address, items := _api("PyTuple_New", _object, _SIZE)(len(value)))
            for index, item in enumerate(value):
                write_tuple_item(items, index, item)
        elif letter == "m":
            _word(address).value = _api("PyModule_GetState", _SIZE, _SIZE)(id(itertools))
        elif letter == "O":
            _write(address, value)
    if name == "_grouper" and values[-1]:
        _word(id(values[0]) + _CURRENT_GROUP).value = id(iterator)
    return iterator


# ---- sets ---------------------------------------------------------------------------------------

#: Where `pop` looks next, the state of each slot of the hash table, and the checksum of the items' hashes.
#: Release 0.2.0 wrote whether each slot has been used, and the hash in each.
SetTable = tuple[int, bytes, int | bytes]
_UNUSED, _LIVE, _REMOVED = range(3)


def _set_slots(items: object) -> array[int]:
    """Return the address and the hash in each slot. A slot whose item has been removed has the hash -1."""
    table, mask = _word(id(items) + _SET_TABLE), _word(id(items) + _SET_MASK)
    return array(
        "q",
        _api("PyBytes_FromStringAndSize", _object, _SIZE, _SIZE)(table.value, (mask.value + 1) * 2 * _WORD),
    )


def read_set_table(items: object) -> SetTable:
    """Return what decides the order of a set, which depends on all that it has ever held."""
    slots = _set_slots(items)
    return _set_table(_word(id(items) + _SET_FINGER).value, bytes(map(bool, slots[::2])), slots[1::2])


def _set_table(finger: int, used: bytes, hashes: array[int]) -> SetTable:
    states, present = bytearray(used), array("q", itertools.compress(hashes, used))
    if -1 in present:
        for place in itertools.compress(itertools.count(), map((-1).__eq__, hashes)):
            states[place] = _REMOVED
        present = array("q", filter((-1).__ne__, present))
    return finger, bytes(states), zlib.crc32(present)


def write_set_table(items: object, ordered: list[Any], table: SetTable) -> None:
    """Move the items of a set, all of which are in `ordered`, to their slots, unless their hashes have changed."""
    if isinstance(table[2], bytes):
        table = _set_table(table[0], table[1], array("q", table[2]))
    finger, states, checksum = table
    old = _set_slots(items)
    own = {
        address: hashed
        for address, hashed in zip(old[::2], old[1::2], strict=True)
        if address and hashed != -1
    }
    places = [place for place, state in enumerate(states) if state == _LIVE]
    if len(places) != len(ordered) or own.keys() != set(map(id, ordered)):
        return
    if zlib.crc32(array("q", [own[id(item)] for item in ordered])) != checksum:
        return
    removed = _SIZE.in_dll(ctypes.pythonapi, "_PySet_Dummy").value
    slots = array("q", [word for state in states for word in ((removed, -1) if state else (0, 0))])
    for place, item in zip(places, ordered, strict=True):
        slots[2 * place], slots[2 * place + 1] = id(item), own[id(item)]
    built_in, previous = id(items) + _SET_SMALL_TABLE, _word(id(items) + _SET_TABLE).value
    size_bytes = len(slots) * _WORD
    memory = built_in if len(states) == _SET_SMALL_SLOTS else _api("PyMem_Malloc", _SIZE, _SIZE)(size_bytes)
    if not memory:
        raise MemoryError
    ctypes.memmove(memory, slots.buffer_info()[0], size_bytes)
    fields = (_SIZE * 4).from_address(id(items) + _SET_FILL)
    fields[:] = [len(states) - states.count(_UNUSED), len(ordered), len(states) - 1, memory]
    _word(id(items) + _SET_FINGER).value = finger
    if previous != built_in:
        _api("PyMem_Free", None, _SIZE)(previous)


# ---- bytecode -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Flow:
    """The instructions of a code object, and by index: the stack depth before each, and what may follow it."""

    instructions: list[dis.Instruction]
    depths: dict[int, int]
    successors: dict[int, list[int]]


@dataclass(frozen=True, slots=True)
class FramePosition:
    """Where a frame waits for the frame above it.

    Attributes:
        index: The instruction, in `flow`.
        variables: The names of the frame's first slots.
        pending: The number of values after those that outlive the instruction: iterators, `__exit__` methods and
            the operands of unfinished expressions. None if the instruction keeps state elsewhere.
    """

    flow: Flow
    index: int
    variables: tuple[str, ...]
    pending: int | None

    @property
    def instruction(self) -> dis.Instruction:
        return self.flow.instructions[self.index]


def _flow(code: types.CodeType) -> Flow:
    listing = dis.Bytecode(code)
    instructions = list(listing)
    handlers = listing.exception_entries  # type: ignore[attr-defined]
    index = {instruction.offset: i for i, instruction in enumerate(instructions)}
    flow, pending = Flow(instructions, {}, {}), [(0, 0)]
    while pending:
        i, depth = pending.pop()
        if i in flow.depths:
            continue
        op = instructions[i]
        exits = [(index[h.target], h.depth + 1 + h.lasti) for h in handlers if h.start <= op.offset < h.end]
        if op.opcode in dis.hasjrel and op.opname != "END_ASYNC_FOR":  # its target only serves monitoring
            exits.append((index[op.argval], depth + dis.stack_effect(op.opcode, op.arg, jump=True)))
        if op.opname not in _NO_SUCCESSOR:
            sent = _MINOR < 13 and op.opname == "RETURN_GENERATOR"  # the first `send` pushes a value
            exits.append((i + 1, depth + sent + dis.stack_effect(op.opcode, op.arg, jump=False)))
        flow.depths[i], flow.successors[i] = depth, [target for target, _ in exits]
        pending += exits
    return flow


def position(code: types.CodeType, offset: int) -> FramePosition:
    """Analyze a frame whose `f_lasti` is `offset`."""
    flow = _flow(code)
    index = max(i for i, op in enumerate(flow.instructions) if op.offset <= offset)
    index += flow.instructions[index].opname == "PRECALL"  # once specialized, it makes the call itself
    name = flow.instructions[index].opname
    pending = (
        flow.depths[index + 1] - 1 if name in _CALLS or name in ("FOR_ITER", "SEND", "IMPORT_NAME") else None
    )
    variables = (*dict.fromkeys(code.co_varnames + code.co_cellvars), *code.co_freevars)
    return FramePosition(flow, index, variables, pending)


# ---- running frames -----------------------------------------------------------------------------


def _frame_data(frame: types.FrameType) -> int:
    return _word(id(frame) + _FRAME_DATA).value


def _read_slot(address: int) -> Any:
    if not (bits := _word(address).value) & _UNCOUNTED:
        return _object.from_address(address).value if bits else EMPTY
    if bits & _INTEGER == _INTEGER:  # a loop's index, or where an exception handler was entered from
        return _RAW_INTEGER, bits
    return EMPTY if bits == _UNCOUNTED else ctypes.cast(bits - _UNCOUNTED, _object).value


def _is_raw_integer(value: Any) -> bool:
    return type(value) is tuple and len(value) == 2 and type(value[0]) is str and value[0] == _RAW_INTEGER


def with_iterators(slots: list[Any]) -> list[Any]:
    """Give each loop in a copy of a frame's slots an iterator, and return that list.

    From Python 3.15 on, a loop has two slots. Most hold an iterator and nothing. A loop over a built-in sequence holds
    that sequence and an index instead. The interpreter accepts either form, so snapshots need only the first.
    """
    for place in range(1, len(slots)) if LOOP_SLOTS == 2 else ():
        # The integer of an exception handler follows an exception, None or a context manager.
        if _is_raw_integer(slots[place]) and any(type(slots[place - 1]) is cls for cls in _INDEXED_TYPES):
            iterator = iter(slots[place - 1])
            iterator.__setstate__(slots[place][1] >> _INTEGER.bit_length())
            slots[place - 1 : place + 1] = iterator, EMPTY
    return slots


def _write_slot(address: int, value: Any, *, initialized: bool = True) -> None:
    old = _word(address).value if initialized else 0
    if value is EMPTY:
        bits = _UNCOUNTED
    elif _is_raw_integer(value):
        bits = value[1]
    elif _UNCOUNTED and _api("PyUnstable_IsImmortal", ctypes.c_int, _SIZE)(id(value)):
        bits = id(value) | _UNCOUNTED  # the interpreter recognizes None, True and False only with the tag
    else:
        leak(value)
        bits = id(value)
    _word(address).value = bits
    if old and not old & _UNCOUNTED:
        _api("Py_DecRef", None, _SIZE)(old)


def _used_slots(data: int) -> range:
    """Return the addresses of the slots of a suspended generator, or from 3.14 on of any frame that waits."""
    first, top = data + _SLOTS, data + _STACK_TOP
    end = _word(top).value if _MINOR >= 14 else first + _WORD * ctypes.c_int.from_address(top).value
    return range(first, end, _WORD)


def read_slots(frame: types.FrameType, count: int, start: int = 0) -> list[Any]:
    """Return slots of a running frame: its variables, and then its value stack."""
    first = _frame_data(frame) + _SLOTS + _WORD * start
    return [_read_slot(first + _WORD * i) for i in range(count)]


class ThreadMovedError(Exception):
    """A thread has left the instruction at which it was blocked."""


def read_blocked_slots(frame: types.FrameType, count: int, callee: types.FrameType, offset: int) -> list[Any]:
    """Like `read_slots`, for another thread. Raises ThreadMovedError unless `callee` is still at `offset`.

    `callee` is a frame above `frame` whose code has no loop. The collector must be paused.
    """
    memory = (_SIZE * count).from_address(_frame_data(frame) + _SLOTS)
    # Threads switch only at calls and loops, so none can run between either check and the read that it guards.
    words = array("Q", memory[:] if callee.f_lasti == offset else ())
    pointers = array(
        "Q", [bits & ~_UNCOUNTED for bits in words if bits > _UNCOUNTED and bits & _INTEGER != _INTEGER]
    )
    objects, length = _OBJECTS.from_address(pointers.buffer_info()[0]), len(pointers)
    if (_kept_alive := objects[:length] if callee.f_lasti == offset else None) is None:
        raise ThreadMovedError
    return [_read_slot(words.buffer_info()[0] + _WORD * i) for i in range(count)]


def write_slot(frame: types.FrameType, index: int, value: object) -> None:
    """Set a slot. If the frame is another thread's, the caller must keep the old value alive."""
    address = _frame_data(frame) + _SLOTS + _WORD * index
    if _UNCOUNTED and not (old := _word(address).value) & _UNCOUNTED:
        # Operands and the arguments of callees may have borrowed the old reference, and need their own now.
        borrower: Any = sys._getframe(1)
        while borrower is not None and borrower is not frame.f_back:
            for slot in _used_slots(_frame_data(borrower)):
                if _word(slot).value == old | _UNCOUNTED:
                    _write_slot(slot, _read_slot(slot))
            borrower = borrower.f_back
    _write_slot(address, value)


def native_call(
    frame: types.FrameType, at: FramePosition, callee: types.FrameType
) -> tuple[object, object] | None:
    """Return the callable and its first argument if `frame` has reached `callee` by a call through C.

    The argument is EMPTY if it is not known.
    """
    data = _frame_data(callee)
    if _MINOR == 11:
        through_c = ctypes.c_bool.from_address(data + _IS_ENTRY).value
    else:
        through_c = ctypes.c_int8.from_address(_word(data + _PREVIOUS).value + _OWNER).value == _OWNED_BY_C
    if not through_c or at.pending is None or at.instruction.opname not in _CALLS:
        return None  # a call between Python frames has consumed these slots
    start = len(at.variables) + at.pending
    first, second = read_slots(frame, 2, start)
    if first is not EMPTY and second is not EMPTY:
        return first, second
    has_argument = at.instruction.opname == "CALL" and at.instruction.arg
    return second if first is EMPTY else first, read_slots(frame, 1, start + 2)[0] if has_argument else EMPTY


# ---- generators ---------------------------------------------------------------------------------


def _generator_state(generator: object) -> ctypes.c_int8:
    return ctypes.c_int8.from_address(id(generator) + _GENERATOR_STATE)


def generator_is_finished(generator: object) -> bool:
    return _generator_state(generator).value > _GENERATOR_RUNNING


def read_generator(generator: Any) -> tuple[dict[str, Any], tuple[int, int], list[Any]]:
    """Return the globals, position and values of a generator that is neither running nor finished."""
    frame = id(generator) + _GENERATOR_FRAME
    where = _generator_state(generator).value, _word(frame + _INSTRUCTION).value - id(generator.gi_code)
    slots = with_iterators(list(map(_read_slot, _used_slots(frame))))
    return _read(frame + _GLOBALS), where, [_read(id(generator) + _GENERATOR_EXCEPTION), *slots]


def blank_generator(code: types.CodeType, namespace: dict[str, Any]) -> Any:
    """Return a generator of `code` for `write_generator`. None of its body runs."""
    function = types.FunctionType(code, namespace, closure=tuple(types.CellType() for _ in code.co_freevars))
    keywords = code.co_varnames[code.co_argcount : code.co_argcount + code.co_kwonlyargcount]
    # From 3.15 on, a generator expression starts to iterate over its argument when it is created.
    return function(*[()] * code.co_argcount, **dict.fromkeys(keywords))


def write_generator(generator: Any, where: tuple[int, int], values: Sequence[object]) -> None:
    """Give a result of `blank_generator` the state that `read_generator` returned."""
    frame = id(generator) + _GENERATOR_FRAME
    used = len(_used_slots(frame))
    _write(id(generator) + _GENERATOR_EXCEPTION, values[0])
    for i, value in enumerate(values[1:]):
        _write_slot(frame + _SLOTS + _WORD * i, value, initialized=i < used)
    if _MINOR >= 14:
        _word(frame + _STACK_TOP).value = frame + _SLOTS + _WORD * (len(values) - 1)
    else:
        ctypes.c_int.from_address(frame + _STACK_TOP).value = len(values) - 1
    _word(frame + _INSTRUCTION).value = id(generator.gi_code) + where[1]
    _generator_state(generator).value = where[0]


# ---- text files ---------------------------------------------------------------------------------


def text_newline(file: io.TextIOWrapper[Any]) -> str | None:
    """Return the `newline` argument with which the file was opened."""
    newline = _read(id(file) + _NEWLINE)
    return None if newline is EMPTY else newline


def read_ahead(file: io.TextIOWrapper[Any]) -> tuple[str, object]:
    """Return the text that a readable file has decoded but not yet returned, and the state of its decoder.

    With the position of its buffer, this replaces `tell()`, which fails while the file is iterated.
    """
    decoded = _read(id(file) + _DECODED)
    unread = "" if decoded is EMPTY else decoded[_word(id(file) + _DECODED_USED).value :]
    return unread, _read(id(file) + _DECODER).getstate()


def set_read_ahead(file: io.TextIOWrapper[Any], unread: str, decoder_state: object) -> None:
    _read(id(file) + _DECODER).setstate(decoder_state)
    _write(id(file) + _DECODED, unread)
    _word(id(file) + _DECODED_USED).value = 0
    ctypes.c_bool.from_address(id(file) + _TELLING).value = False


# ---- the self-test ------------------------------------------------------------------------------


def why_build_is_unsupported() -> str | None:
    """Return why the offsets do not apply to this interpreter, or None. Reads no memory."""
    name, version = sys.implementation.name, sys.version_info
    if name != "cpython" or not (3, 11) <= version[:2] <= (3, 15):
        return f"transparent mode needs CPython 3.11 to 3.15, and this is {name} {version[0]}.{version[1]}"
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return "transparent mode does not support free-threaded builds of Python"
    if sys.maxsize < 1 << 32:
        return "transparent mode does not support 32-bit builds of Python"
    if object.__basicsize__ != 2 * _WORD or hasattr(sys, "gettotalrefcount"):
        return "transparent mode does not support debug builds of Python"
    if version[:2] >= (3, 14) and (machine := os.uname().machine) not in _COUNT_WRITE:
        return f"transparent mode needs Python 3.13 or earlier on {machine}"
    return None


@functools.cache
def why_frames_cannot_be_copied() -> str | None:
    """Return why this interpreter's frames cannot be copied, or None if they can."""
    if reason := why_build_is_unsupported():
        return reason
    for check in (
        _check_containers,
        _check_generators,
        _check_loops,
        _check_frames,
        _check_text_files,
        _check_caches,
        _check_sets,
        _check_iterators,
        _check_context_variables,
    ):
        try:
            passed = check()
        except Exception as error:
            return f"the self-test of this Python build has failed: {error!r}"
        if not passed:
            return f"this Python build has an unknown layout of {check.__name__.removeprefix('_check_')}"
    return None


# Each check compares addresses first, so that it follows no pointer of an unknown layout.


def _check_containers() -> bool:
    marker, dictionary = {1}, {"a": 0}
    pair, reference, version = (marker, dictionary), weakref.ref(marker), dict_version(dictionary)
    if _word(id(pair) + _TUPLE_ITEMS).value != id(marker) or _word(id(reference) + _REFERENT).value != id(
        marker
    ):
        return False
    dictionary["a"] = 1
    items = list(pair)
    if _word(id(items) + _ITEMS + _WORD).value != len(items):  # the capacity follows the pointer
        return False
    if _MINOR >= 14 and hash(key := (version,)) != ctypes.c_ssize_t.from_address(id(key) + _TUPLE_HASH).value:
        return False
    return (
        dict_version(dictionary) != version and same_items(pair, items) and not same_items(items[::-1], items)
    )


def _sample_generator(first: int) -> Iterator[int]:
    try:
        raise KeyError(first)
    except KeyError:
        yield first
        yield sys.exc_info()[1].args[0] + 1  # type: ignore[union-attr]


def _check_generators() -> bool:
    first = 1 << 40
    original: Any = _sample_generator(first)
    next(original)
    frame = id(original) + _GENERATOR_FRAME
    expected = {_SLOTS: id(first), _GLOBALS: id(globals())}
    if any(_word(frame + offset).value != address for offset, address in expected.items()):
        return False
    if not 0 < len(_used_slots(frame)) < 8:
        return False
    if _word(id(original) + _GENERATOR_EXCEPTION).value not in map(id, gc.get_referents(original)):
        return False
    namespace, where, values = read_generator(original)
    if where[0] >= _GENERATOR_RUNNING or not 0 < where[1] < sys.getsizeof(original.gi_code):
        return False
    clone = blank_generator(original.gi_code, namespace)
    write_generator(clone, where, values)
    return list(clone) == list(original) == [first + 1] and generator_is_finished(clone)


def _check_loops() -> bool:
    for sequence in ([1, 2, 3], (1, 2, 3), "abc", b"abc"):
        original = (item for item in sequence)
        next(original)
        values = read_generator(original)[2]
        if list(values[-LOOP_SLOTS]) != list(sequence[1:]):
            return False
    return True


def _check_frames() -> bool:
    def caller(marker: object) -> object:
        return marker, *[callee(marker), max([marker], key=callee)]

    def callee(marker: object) -> bool:
        frame, own = sys._getframe(1), sys._getframe()
        if _word(_frame_data(frame) + _SLOTS).value & ~_UNCOUNTED != id(marker):
            raise ValueError("the first variable of a frame is not in its first slot")
        at = position(frame.f_code, frame.f_lasti)
        calls.append(native_call(frame, at, own))
        if len(calls) == 1:
            write_slot(frame, len(at.variables), ["rewritten"])
        return True

    calls: list[tuple[object, object] | None] = []
    result = caller(calls)
    return result == ("rewritten", True, calls) and calls[1] is not None and calls[1][0] is max


def _check_text_files() -> bool:
    first, second = (io.TextIOWrapper(io.BytesIO(b"a\r\nb\r\n"), "utf-8", newline="\r\n") for _ in range(2))
    next(first)
    referents = set(map(id, gc.get_referents(first)))
    if any(_word(id(first) + offset).value not in referents for offset in (_DECODER, _NEWLINE, _DECODED)):
        return False
    telling = [ctypes.c_bool.from_address(id(file) + _TELLING).value for file in (first, second)]
    if telling != [False, True] or _word(id(first) + _DECODED_USED).value != 3:
        return False
    second.buffer.seek(first.buffer.tell())
    set_read_ahead(second, *read_ahead(first))
    return list(second) == ["b\r\n"] and text_newline(first) == "\r\n"


def _check_context_variables() -> bool:
    default, old = [1], [2]
    variable = contextvars.ContextVar("sample", default=default)
    context = contextvars.Context()
    context.run(variable.set, old)
    token = context.run(variable.set, [3])
    fields = _word(id(variable) + _CONTEXT_DEFAULT).value, _word(id(token) + _TOKEN_OLD_VALUE).value
    return fields == (id(default), id(old))


def _check_iterators() -> bool:
    ordered = OrderedDict(a=1)
    kinds = [ordered_iterator_kind(iterator) for iterator in (iter(ordered), reversed(ordered.items()))]
    if kinds != [("keys", False), ("items", True)]:
        return False
    source: Any = iter(["a", "b", "c"])
    _, last = next(pairs := itertools.pairwise(source))
    if [_word(id(pairs) + _WORD * i).value for i in (2, 3)] != [id(source), id(last)]:
        return False
    for cls in UNPICKLABLE_ITERTOOLS:
        if cls.__basicsize__ != _WORD * (2 + len(_ITERTOOLS_FIELDS[cls.__name__])):
            return False
    if _MINOR == 11:
        return True
    batched = itertools.batched(source, 7)  # type: ignore[attr-defined]
    return _word(id(batched) + 2 * _WORD).value == id(source) and read_batched(batched) == (source, 7, False)


def _check_sets() -> bool:
    small, shrunk = {3}, set(range(40))
    if _word(id(small) + _SET_TABLE).value != id(small) + _SET_SMALL_TABLE:
        return False
    if _word(id(small) + _SET_MASK).value != _SET_SMALL_SLOTS - 1:
        return False
    for item in range(40):
        if item not in (7, 33):
            shrunk.remove(item)
    clone = {33, 7}
    write_set_table(clone, list(shrunk), read_set_table(shrunk))
    return list(clone) == list(shrunk) and 33 in clone and 8 not in clone


def _check_caches() -> bool:
    cached = functools.lru_cache(2)(str)
    cached(1)
    function, _, cache, entries = read_cache(cached)
    return function is str and list(cache) == [1] and entries == [1, "1"]
