"""The serialization that mirrors use for values."""

from keepstep.redundancy.shard import Codec
from keepstep.trainer.state import serialization

CODEC = Codec(encode=serialization.to_bytes, decode=serialization.from_bytes)
