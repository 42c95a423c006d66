"""Subclasses of mosaicml-streaming's dataset. Its own need more packages, and are not imported."""

import sys
import types

for part in ("multimodal", "text", "vision"):
    sys.modules[f"streaming.{part}"] = types.ModuleType(f"streaming.{part}")

import streaming  # noqa: E402


class Numbers(streaming.StreamingDataset):
    def __getitem__(self, index):
        return super().__getitem__(index)["x"]


class Repeated(Numbers):
    def __iter__(self):
        while True:
            yield from super().__iter__()
