"""Objects that share memory, from the setup and from a later step. Each is written in turn, and all are read."""

import array
import ctypes
import io
import mmap
import pickle
import zlib
from builtins import commit, report

import numpy as np
import pandas as pd
import pyarrow as pa
import torch
from numpy.lib.stride_tricks import as_strided
from PIL import Image


class Point(ctypes.Structure):
    uses = 0
    _fields_ = [("x", ctypes.c_double * 4), ("y", ctypes.c_double * 4)]


class Exporter:
    def __init__(self, values):
        self.values = values

    @property
    def __array_interface__(self):
        return self.values.__array_interface__


def views_of(owner):
    return [
        np.frombuffer(owner, offset=8, count=3),
        np.frombuffer(owner)[::-2],
        np.ndarray((2,), float, owner, 32, (-16,)),
        np.frombuffer(memoryview(owner).toreadonly()),
        torch.frombuffer(owner, dtype=torch.float64, offset=8),
        torch.from_numpy(np.frombuffer(owner)[1:3]),
        torch.from_dlpack(np.frombuffer(owner)),
        Point.from_buffer(owner),
    ]


def make_groups():
    owners = {
        "array": array.array("d", range(8)),
        "bytearray": bytearray(64),
        "large bytearray": bytearray(80_000),
        "ctypes": (ctypes.c_double * 8)(),
        "structure": Point(),
        "numpy": np.zeros(8),
        "large numpy": np.zeros(1000),
        "unpickled": pickle.loads(pickle.dumps(np.zeros(1000), 4)),  # noqa: S301
        "tensor": torch.zeros(8, dtype=torch.float64).numpy(),
    }
    return {name: [owner, *views_of(owner)] for name, owner in owners.items()} | {
        "no owner": views_of(bytearray(64)),
        "no owning array": [torch.from_numpy((a := np.zeros(8))[:5]), torch.from_numpy(a[3:])],
        "private map": views_of(mmap.mmap(-1, 64, mmap.MAP_PRIVATE)),
        "memoryview": [b := bytearray(64), memoryview(b).toreadonly(), memoryview(b)[8:]],
        "field": [p := Point(), p.y, np.ctypeslib.as_array(p.y)],
        "pointer": [
            a := np.zeros(4),
            np.ctypeslib.as_array(a.ctypes.data_as(ctypes.POINTER(ctypes.c_double)), (4,)),
        ],
        "dlpack": [
            t := torch.zeros(8),
            torch.from_dlpack(t[2:]),
            np.from_dlpack(t),
            torch.from_numpy(t.numpy()),
        ],
        "only dlpack": [
            b := bytearray(16),
            torch.from_dlpack(np.frombuffer(b)),
            np.from_dlpack(np.frombuffer(b)),
        ],
        "sparse base": [t := torch.zeros(4, 4), t[:, ::2].numpy()[1:]],
        "zero strides": [np.ndarray((3, 2), float, bytearray(16), 0, (0, 8))],
        "broadcast": [a := np.zeros(4), np.broadcast_to(a, (2, 4)), as_strided(a, (3, 2), (8, 8))],
        "records": [a := np.zeros(3, "f8,f8"), a[1], a.view(np.recarray)[0], a[2].copy()],
        "masked": [a := np.zeros(4), m := np.ma.array(a, mask=[0, 0, 1, 0]), m[1:], m.mask],
        "frame": [f := pd.DataFrame(np.zeros((4, 2))), f.values, f[0].to_numpy()],
        "interface": [e := Exporter(np.zeros(4)), np.asarray(e)],
        "results": [
            np.asarray(Image.new("L", (2, 2))),
            np.from_dlpack(torch.zeros(3)),
            torch.from_numpy(np.from_dlpack(torch.zeros(3))),
            np.asarray(Exporter(np.zeros(2))),
            np.frombuffer(io.BytesIO(bytes(8)).getbuffer()),
        ],
        "arrow": [c := pa.array([1.0, 2.0]), c.to_numpy()],
    }


def make_pools():
    count = 1030
    return {
        "windows": [a := np.zeros(count + 4), [a[i : i + 4 : 2] for i in range(count)]],
        "rows": [t := torch.zeros(count, 2), list(t)],
        "converted rows": [a := np.ones((count, 2)), list(map(torch.from_numpy, a))],
        "of bytes": [
            b := bytearray(8 * count),
            [np.frombuffer(b, count=1, offset=8 * i) for i in range(count)],
        ],
        "no base": [list(torch.arange(count + 2.0).unfold(0, 3, 1))],
        "many records": [a := np.zeros(count, "f8,f8"), list(a)],
        "of another pool": [items := [np.ones(4) for _ in range(count)], [item[1:] for item in items]],
        "reshaped": [items := [torch.ones(4) for _ in range(count)], [item.view(2, 2) for item in items]],
        "of an item": [items := [np.zeros(3) for _ in range(count)], torch.from_numpy(items[1])],
    }


def as_array(obj):
    if isinstance(obj, ctypes.Structure | bytearray | memoryview):
        return np.frombuffer(obj)
    values = np.asarray(obj)
    return values["f0"] if values.dtype.names else values


def write(obj):
    if isinstance(obj, list):
        write(obj[1])
    elif isinstance(obj, pd.DataFrame):
        obj.iloc[0, 0] += 1
    elif (values := as_array(obj)).flags.writeable:
        values.flat[:3] = values.flat[:3] + 1


def read(obj):
    return b"".join(map(read, obj[:8])) if isinstance(obj, list) else as_array(obj).tobytes()


def use(groups):
    for name, group in groups.items():
        for member in group:
            write(member)
            seen[name] = zlib.crc32(b"".join(map(read, group)), seen.get(name, 0))


seen = {}
early = make_groups() | make_pools()
late = {}
for step in range(3):
    commit()
    Point.uses += 1
    use(early)
    use(late)
    if step == 0:
        late = {f"late {name}": group for name, group in (make_groups() | make_pools()).items()}
report(seen | {"class": Point.uses})
