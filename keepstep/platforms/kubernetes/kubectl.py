"""Call kubectl, which brings the user's configuration and credentials."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.platforms.api import SchedulerError, call_scheduler
from keepstep.platforms.kubernetes.manifests import Manifest

_NOISE = re.compile(r"[EWI]\d{4} \d\d:|Warning: ")  # kubectl's own log, and the server's warnings
_PREFIX = re.compile(r'^(error: |Error from server( \(\w+\))?: )?(error when \w+ "STDIN": )?')


@dataclass(frozen=True, slots=True)
class Kubectl:
    """kubectl for one namespace and context. Empty names select those of the kubeconfig."""

    namespace: str = ""
    context: str = ""

    @property
    def command(self) -> list[str]:
        chosen = {"context": self.context, "namespace": self.namespace}
        return ["kubectl", *(f"--{flag}={value}" for flag, value in chosen.items() if value)]

    def run(self, *arguments: str, objects: Sequence[Manifest] = ()) -> str:
        """Run kubectl, on `objects` if there are any. Raises SchedulerError with the first reason only."""
        stdin = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}) if objects else ""
        try:
            return call_scheduler(
                [*self.command, *arguments, *(["--filename=-"] if objects else [])], stdin=stdin
            )
        except SchedulerError as error:
            lines = [line.strip() for line in error.stderr.splitlines() if line.strip()]
            lines = [line for line in lines if not _NOISE.match(line)]
            if not lines:
                raise
            # A reason may continue on further lines, and each rejected object adds another reason.
            end = next((at for at in range(1, len(lines)) if lines[at].startswith("Error from")), len(lines))
            reason = _PREFIX.sub("", " ".join(lines[:end]))
            raise SchedulerError(f"kubectl failed: {reason}", stderr=error.stderr) from None

    def create(self, objects: Sequence[Manifest], *flags: str) -> str:
        """Create objects. Returns their UIDs."""
        # Client-side validation would only hide an unreachable cluster behind a failed schema download.
        return self.run(
            "create", "--validate=false", "--output=jsonpath={.metadata.uid}", *flags, objects=objects
        )

    def items(self, kind: str, *flags: str) -> list[dict[str, Any]]:
        """List the objects of one kind."""
        output = self.run("get", kind, "--output=json", *flags)
        try:
            return list(json.loads(output)["items"])
        except (ValueError, KeyError, TypeError):
            raise SchedulerError(f"kubectl get {kind} did not print a list in JSON") from None


def selector_flag(labels: Mapping[str, str]) -> str:
    """Return the flag that selects the objects with these labels."""
    return "--selector=" + ",".join(f"{key}={value}" for key, value in labels.items())
