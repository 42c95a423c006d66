"""Ask Slurm whether nodes are in service."""

from __future__ import annotations

import re
from collections.abc import Collection

from keepstep.core.scheduling.replenishment import MachineState
from keepstep.monitor.sources.slurm import is_in_service
from keepstep.platforms.slurm.jobs import call_slurm

_FIELD = re.compile(r"(?:^| )(NodeName|State|BootTime)=(\S+)")


def node_states(names: Collection[str]) -> dict[str, MachineState]:
    """Return the states of those of the nodes that this cluster has. Raises SchedulerError."""
    if not names:
        return {}
    # scontrol fails for an unknown name, which a record that two clusters share may have.
    listed = call_slurm(
        "sinfo", "--all", "--noheader", "--Node", "--format", "%N", "--nodes", ",".join(names)
    )
    known = sorted(set(listed.split()).intersection(names))
    if not known:
        return {}
    states = {}
    for line in call_slurm("scontrol", "--all", "--oneliner", "show", "node", ",".join(known)).splitlines():
        fields = dict(reversed(_FIELD.findall(line)))  # a reason, which comes last, may hold any text
        if fields.get("NodeName") in known and "State" in fields:
            boot = fields.get("BootTime", "")
            states[fields["NodeName"]] = MachineState(
                in_service=is_in_service(fields["State"]), boot_s=int(boot) if boot.isdecimal() else 0
            )
    return states
