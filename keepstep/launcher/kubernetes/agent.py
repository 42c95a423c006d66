"""Adapt an agent's options to a pod of an Indexed Job (`--kubernetes-node`)."""

from __future__ import annotations

import hashlib
from dataclasses import replace

from keepstep.config import parsers
from keepstep.config.options import NodeOptions
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_TEMPFAIL
from keepstep.platforms.kubernetes.manifests import PATIENCE

MAX_NODE_NAME = 64  # Kubernetes allows 253


def in_pod(node: NodeOptions, machine: str) -> NodeOptions:
    """Return the options for a pod on this machine. Raises UsageError.

    The agent is named after the machine, so that a quarantine applies to later pods there too. It does not exit
    with 0 after a drain, which would complete its index instead of starting a replacement.
    """
    if len(machine) > MAX_NODE_NAME:
        digest = hashlib.sha256(machine.encode(errors="replace")).hexdigest()[:8]
        machine = f"{machine[: MAX_NODE_NAME - len(digest) - 1]}-{digest}"
    try:
        return replace(
            node,
            name=parsers.node_name(machine),
            drained_exit_code=EXIT_TEMPFAIL,
            controller_timeout_s=parsers.duration(PATIENCE),
        )
    except ValueError as error:
        raise UsageError(f"--kubernetes-node {error}") from None
