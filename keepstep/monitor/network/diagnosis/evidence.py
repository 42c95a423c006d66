"""Describe a suspect of a fit as a finding."""

from __future__ import annotations

import numpy as np

from keepstep.core.network.findings import NetworkFinding, Symptom
from keepstep.monitor.network.diagnosis.likelihood import Fit
from keepstep.monitor.network.diagnosis.routing import Floats, Routing


def describe(
    routing: Routing, fit: Fit, column: int, symptom: Symptom, value: float, *, sent: Floats, missing: Floats
) -> NetworkFinding:
    """Return the finding. `missing` counts each flow's probes that did not arrive intact."""
    rows = routing.rows(column)
    rows = rows[sent[rows] > 0]
    return NetworkFinding(
        component=routing.components[column],
        symptom=symptom,
        value=value,
        score=fit.scores[column],
        flows=len(rows),
        bad_flows=int(np.count_nonzero(fit.failures[rows])),
        probes=int(sent[rows].sum()),
        lost=int(missing[rows].sum()),
        alternatives=tuple(routing.components[other] for other in fit.alternatives(column)),
        hosts=routing.hosts(rows),
    )
