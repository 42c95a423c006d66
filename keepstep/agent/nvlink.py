"""Find the NVLink domain of this node's GPUs, for the node's label `nvlink`.

`nvidia-smi` comes with the driver, also in containers, whereas NVML's Python package is optional.
"""

from __future__ import annotations

import logging
import os
import re
import shutil

from keepstep.core.state.nodes import NO_NVLINK, NVLINK_LABEL
from keepstep.system.event_loop import result_within
from keepstep.system.subprocesses import run_program

QUERY_TIMEOUT_S = 3.0  # the agent joins its job afterwards, and a faulty GPU can make the driver hang

_GPU = re.compile(r"^GPU \d+:", re.MULTILINE)
_LINK = re.compile(r"^\s*Link \d+:", re.MULTILINE)
_CLUSTER = re.compile(r"^\s*ClusterUUID\s*: ([0-9a-f-]{36})\s*$", re.MULTILINE | re.IGNORECASE)
_CLIQUE = re.compile(r"^\s*CliqueId\s*: (\d{1,10})\s*$", re.MULTILINE)

log = logging.getLogger(__name__)


async def nvlink_labels() -> dict[str, str]:
    """Return the label if the GPUs are known to have no NVLink, or to be in a domain that can span nodes.

    Without it, the node counts as a domain of its own.
    """
    try:
        links = await _query("nvlink", "--status")
        if _GPU.search(links) and not _LINK.search(links):
            return {NVLINK_LABEL: NO_NVLINK}
        details = await _query("--query", "--id=0")
    except FileNotFoundError:
        return {}
    except OSError as error:
        # A missing program gives this error too, if the user may not enter a directory in PATH.
        is_denied = isinstance(error, PermissionError)
        if is_denied and not await result_within(QUERY_TIMEOUT_S, shutil.which, "nvidia-smi", os.F_OK):
            return {}
        log.warning(
            "cannot find this node's NVLink domain (%s), so the node counts as a domain of its own. If its GPUs "
            "have NVLink to other nodes, give all of those the same --labels %s=NAME",
            str(error) or f"nvidia-smi did not answer within {QUERY_TIMEOUT_S:g} s",
            NVLINK_LABEL,
        )
        return {}
    cluster = _CLUSTER.search(details)
    clique = _CLIQUE.search(details)
    # A fabric within one machine has a UUID of zeros.
    if cluster is None or clique is None or not cluster[1].strip("0-"):
        return {}
    return {NVLINK_LABEL: f"{cluster[1].lower()}.{clique[1]}"}


async def _query(*arguments: str) -> str:
    """Return the output of nvidia-smi. Raises OSError if it fails or takes too long."""
    child = await run_program("nvidia-smi", *arguments, timeout_s=QUERY_TIMEOUT_S)
    if child.returncode:
        raise OSError(f"nvidia-smi {' '.join(arguments)} exited with {child.returncode}")
    return child.stdout.decode(errors="replace")
