"""Lets a path take its new value although the setup broadcasts it, which in a warm-up gives the saved one.

This is only for paths that every rank computes before the broadcast. Must not import torch.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass

_WORD = re.compile(r"[\w.+@-]+")


@dataclass(frozen=True, slots=True)
class BroadcastPaths:
    """The context of a warm-up whose settings are merged.

    Attributes:
        read_settings: Returns the texts in which the user may have spelled out a path.
        overridden: The broadcasts that are reported as having sent a saved value.
    """

    read_settings: Callable[[], Iterable[str]]
    overridden: list[str]

    def resolve(self, own: str, broadcast: Callable[[], str]) -> str:
        """Run the broadcast of `own`, and return its result with the parts that the user has changed.

        Other parts, such as a time or a version number, stay as saved, because each rank may have another.
        """
        reported = len(self.overridden)
        if (saved := broadcast()) == own:
            return saved
        words = {word for text in self.read_settings() for word in _WORD.findall(text)}

        def is_spelled(*parts: str) -> bool:
            return words.issuperset(_WORD.findall("/".join(parts)))

        old, new = saved.split("/"), own.split("/")
        parts: list[str] = []
        for _, old_start, old_end, start, end in difflib.SequenceMatcher(None, old, new).get_opcodes():
            was, now = old[old_start:old_end], new[start:end]
            if len(was) == len(now):
                parts += [part if is_spelled(part) else kept for kept, part in zip(was, now, strict=True)]
            else:
                parts += now if is_spelled(*now) else was
        if parts == new:
            del self.overridden[reported:]
        return "/".join(parts)


#: Set until the restore, if the warm-up's settings are merged.
current: BroadcastPaths | None = None
