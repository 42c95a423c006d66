"""A signal about a rank that is already migrating matters only if it turns a probation into a quarantine."""

import pytest

from keepstep.core.policy.engine import AffectedRanks, PolicyEngine
from keepstep.core.policy.rules import Policy, PolicyAction, Rule
from tests.unit.core.policy.test_engine import xid


@pytest.mark.parametrize(
    ("is_on_probation", "options", "action"),
    [
        (True, {"quarantine": "slot"}, PolicyAction.QUARANTINE),
        (False, {"quarantine": "slot"}, None),
        (True, {"quarantine": "slot", "probation_s": 60.0}, None),
        (True, {"quarantine": "none"}, None),
    ],
)
def test_only_a_proven_fault_outlasts_the_probation(is_on_probation, options, action):
    rule = Rule(name="fault", source="kernel", kind="xid", action=PolicyAction.MIGRATE, **options)
    where = AffectedRanks(ranks=(0,), node_ranks=(0,), moving=(0,), is_on_probation=is_on_probation)
    decision = PolicyEngine(Policy(rules=(rule,))).judge(xid(79), where, 0.0)
    assert (decision and decision.action) is action
