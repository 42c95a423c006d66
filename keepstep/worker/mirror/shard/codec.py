"""The serialization that mirrors use for values."""

from keepstep.worker.mirror.shard.shard import Codec
from keepstep.worker.tensors import serialization

CODEC = Codec(encode=serialization.to_bytes, decode=serialization.from_bytes)
