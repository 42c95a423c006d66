"""The state of `keepstep.core.job.protection.script_restarts`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from keepstep.core.types import ScriptSaves


@dataclass(slots=True, kw_only=True)
class ScriptRestarts:
    """What is known about the script's own checkpoints, and the restarts that have relied on them.

    Attributes:
        saves: Where the script has saved a checkpoint that its setup had looked for.
        has_saved: It has done so since the last restart.
        count: Restarts since the last period of healthy training. The latest was at `last_s`.
        is_checking: The restarted ranks have yet to show that they load the newest checkpoint.
        loaded_updates: The optimizer's step counter after each of the latest restarts, if it has one.
        reports: That counter by restarted worker. It is not persisted, because agents resend it.
    """

    saves: ScriptSaves | None = None
    has_saved: bool = False
    count: int = 0
    last_s: float = 0.0
    is_checking: bool = False
    loaded_updates: list[int] = field(default_factory=list)
    reports: dict[int, int | None] = field(default_factory=dict)

    def body(self) -> dict[str, Any]:
        """Return the fields for the ledger."""
        return {name: value for name, value in asdict(self).items() if name != "reports"}

    @classmethod
    def from_body(cls, body: Mapping[str, Any], clock_shift_s: float) -> ScriptRestarts:
        return cls(
            saves=ScriptSaves(**body["saves"]),
            has_saved=bool(body["has_saved"]),
            count=int(body["count"]),
            last_s=float(body["last_s"]) + clock_shift_s,
            is_checking=bool(body["is_checking"]),
            loaded_updates=list(body["loaded_updates"]),
        )
