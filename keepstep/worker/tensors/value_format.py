"""Constants of the byte format that `serialization` reads and writes.

Layout: magic, length of the JSON text, the JSON text, then the raw bytes that it refers to.

None, bools, small ints, finite floats, strings and dicts with string keys are plain JSON. A JSON array always
starts with a type tag: ["l", ...] is a list, ["t", ...] a tuple, and so on. The encoder and decoder tables in
`serialization` list all tags.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Mapping
from typing import Any

import torch

Segment = bytes | memoryview
VIEW_BYTES = 32 << 10  # tensors and arrays of this size or more are serialized as views of their memory

MAGIC = b"KSV1"
HEAD = struct.Struct("<4sI")
DOUBLE = struct.Struct("<d")
COMPLEX = struct.Struct("<dd")
RANDOM_VERSION, RANDOM_WORDS = 3, 625
NUMPY_DTYPE = re.compile(r"[<>=|][?biufcmMSU]\d*(\[\w+\])?")
FACTORIES: Mapping[str, Callable[[], Any] | None] = {
    "none": None,
    "list": list,
    "int": int,
    "float": float,
    "dict": dict,
    "set": set,
    "str": str,
    "bool": bool,
}
DTYPES = {str(item)[6:]: item for item in vars(torch).values() if isinstance(item, torch.dtype)}
FACTORY_NAMES = {factory: name for name, factory in FACTORIES.items()}
