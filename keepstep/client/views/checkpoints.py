"""The lines about checkpoints in `keepstep status`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from keepstep.core.text import counted


def checkpoint_lines(status: Mapping[str, Any]) -> list[str]:
    """Describe the newest checkpoint, lost steps and problems. Empty if the job saves no checkpoints."""
    found = status.get("checkpoints")
    if not found:
        return []
    newest = found["newest"]
    parts = [
        "none yet" if newest is None else f"step {newest['step']} is the newest",
        f"{found['saved']} saved" + (f", {found['failed']} failed" if found["failed"] else ""),
    ]
    if found["saving"] is not None:
        parts.append(f"saving step {found['saving']}")
    if found["interval_steps"]:
        parts.append(f"every {counted(found['interval_steps'], 'step')}")
    elif found["interval_s"]:
        parts.append(f"every {found['interval_s']:.0f} s")
    lines = [f"checkpoints in {found['directory']}: {'; '.join(parts)}"]
    history = [f"resumed at step {found['resumed']['step']}"] if found["resumed"] else []
    history += [counted(found["rollbacks"], "rollback")] if found["rollbacks"] else []
    if history:
        lines.append(f"{', '.join(history)}: {counted(found['steps_lost'], 'step')} lost")
    if found["obstacle"]:
        lines.append(f"no checkpoints are saved: {found['obstacle']}")
    elif found["last_error"]:
        lines.append(f"the last save failed: {found['last_error']}")
    return lines
