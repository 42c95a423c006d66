"""The manifest, which describes the state that a source offers."""

from __future__ import annotations

import base64
import hashlib
import json
from dataclasses import dataclass
from typing import Any, NamedTuple

from keepstep.errors import WireError


class TensorSpec(NamedTuple):
    """One C-contiguous tensor. `dtype` is torch's name without "torch.", and `bytes` is the size."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferManifest:
    """The state after `step` committed steps of `lineage`.

    The data of `tensors` is sent separately. `values` holds the packed non-tensor state.
    """

    tensors: tuple[TensorSpec, ...]
    values: bytes
    step: int
    lineage: str

    @property
    def state_bytes(self) -> int:
        """Total size of all tensors."""
        return sum(spec.bytes for spec in self.tensors)

    def identity(self) -> str:
        """Return a hash that matches between sources only if they offer the same tensors of the same state."""
        text = json.dumps([self.tensors, self.step, self.lineage])
        return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()

    def to_json(self) -> bytes:
        """Serialize the manifest."""
        values = base64.b64encode(self.values).decode()
        body = {"tensors": self.tensors, "values": values, "step": self.step, "lineage": self.lineage}
        return json.dumps(body, separators=(",", ":")).encode()

    @classmethod
    def from_json(cls, text: bytes) -> TransferManifest:
        """Parse the output of `to_json`. Raises WireError on missing, extra or mistyped fields."""
        try:
            body = json.loads(text)
            if not isinstance(body, dict) or set(body) != {"tensors", "values", "step", "lineage"}:
                raise ValueError("wrong fields")
            if type(body["step"]) is not int or type(body["lineage"]) is not str:
                raise ValueError("step or lineage has the wrong type")
            tensors = tuple(_spec(*entry) for entry in body["tensors"])
            values = base64.b64decode(body["values"], validate=True)
        except (ValueError, TypeError, RecursionError) as error:
            raise WireError(f"the source's manifest is malformed: {error}") from None
        return cls(tensors=tensors, values=values, step=body["step"], lineage=body["lineage"])


def _spec(name: Any, dtype: Any, shape: Any, size: Any) -> TensorSpec:
    if type(name) is not str or type(dtype) is not str or type(shape) is not list:
        raise ValueError("a tensor's name, dtype or shape has the wrong type")
    if any(type(number) is not int or number < 0 for number in (size, *shape)):
        raise ValueError(f"sizes of tensor {name!r:.60} must be non-negative integers")
    return TensorSpec(name, dtype, tuple(shape), size)
