"""Say how current a fleet monitor document is."""

from __future__ import annotations

import time

from keepstep.client.network import Document


def state_line(document: Document) -> str:
    """Return the line that precedes every network view."""
    state, measured_at = document["state"], document["measured_at"]
    if state == "starting":
        return (
            "Warming up: no measurements yet. The first take a few windows of "
            f"{document['window_s']:g} s, and need two hosts that can exchange UDP."
        )
    when = "Nothing was measured." if state == "ended" else ""
    if measured_at is not None:
        when = time.strftime("Last measured %Y-%m-%d %H:%M:%S UTC.", time.gmtime(measured_at))
    if state == "ended":
        return f"Ended: the monitor has stopped. {when}"
    if not document["live"]:
        return f"Stale: {document['silence'] or 'the monitor is no longer running'}. {when}".rstrip()
    if state != "live":
        return f"Stale: the monitor runs, but has no current measurements. {when}".rstrip()
    return f"Live: window {document['window']:,} ({document['window_s']:g} s each). {when}"


def state_style(document: Document) -> str:
    return "dim" if document["state"] == "live" else "yellow"
