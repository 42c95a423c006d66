"""The built-in policy responds to every Xid as NVIDIA's catalogue recommends."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from keepstep.config.policy_file import check_policy, read_policy
from keepstep.core.events import SignalSeen
from keepstep.core.policy.engine import AffectedRanks, PolicyEngine
from keepstep.core.policy.rules import Policy
from keepstep.core.policy.xids import severity_of_xid

RELEASED = Path(__file__).resolve().parents[3] / "compat" / "v0_1_0" / "policy.toml"
STATES = {
    "0x0 (None)": ("ignore", "none"),
    "0x1 (GPU Reset Required)": ("rebuild", "slot"),
    "0x2 (Node Reboot Required)": ("rebuild", "slot"),
    "0x3 (Drain P2P)": ("migrate", "slot"),
    "0x4 (Drain and Reset)": ("migrate", "slot"),
}
ALERT = ("alert", "none")


def response(
    code: int, detail: str = "", policy: Policy | None = None, severity: str = ""
) -> tuple[str, str]:
    """Return the action and the quarantine for an Xid on the GPU of a rank."""
    severity = severity or severity_of_xid(code, detail)
    signal = SignalSeen(
        node="n", source="kernel", kind="xid", severity=severity, slot=0, code=code, detail=detail
    )
    decision = PolicyEngine(policy or Policy()).judge(signal, AffectedRanks(ranks=(0,), node_ranks=(0,)), 0.0)
    assert decision is not None
    return decision.did.value, decision.rule.quarantine


def with_rule(text: str) -> Policy:
    policy, errors = check_policy(f'[[rule]]\nkind = "xid"\n{text}')
    assert policy is not None, errors
    return policy


@pytest.mark.parametrize("severity", ["", "warn", "critical"])
def test_every_code_without_a_message_gets_the_recommended_response(severity: str) -> None:
    reset = (46, 48, 62, 64, 95, 109, 110, 119, 120, 136, 140, 143, 154, 155, 156, 158, 171, 172)
    expected = dict.fromkeys(range(1, 1000), ALERT)
    expected |= dict.fromkeys(reset, ("rebuild", "slot"))
    expected |= dict.fromkeys((79, 151), ("rebuild", "node"))
    expected |= {94: ("rebuild", "none")}
    expected |= dict.fromkeys((74, 150), ("migrate", "slot"))
    expected |= dict.fromkeys((13, 31, 43, 45, 106, 107), ("ignore", "none"))
    assert {code: response(code, severity=severity) for code in expected} == expected


def test_codes_that_leave_the_gpu_usable_are_not_critical() -> None:
    assert {severity_of_xid(code) for code in (8, 13, 32, 63, 69, 92, 121, 137, 145, 161)} == {"warn"}
    assert {severity_of_xid(code) for code in (46, 79, 150, 154, 999)} == {"critical"}


@pytest.mark.parametrize("released", [False, True])
def test_xid_154_is_judged_by_its_new_state(released: bool) -> None:
    policy = read_policy(RELEASED) if released else Policy()
    for old, new, process in product(STATES, STATES, ("", "pid=5, name=drainer, ")):
        message = f"154, {process}GPU recovery action changed from {old} to {new}"
        assert response(154, message, policy) == STATES[new], message
    for new, expected in STATES.items():  # NVML knows only the new state
        assert response(154, f"GPU recovery action changed to {new}", policy) == expected


def test_rule_can_ask_for_the_previous_state_explicitly() -> None:
    policy = with_rule('name = "mine"\naction = "alert"\ndetail = "from 0x4"')
    assert response(154, "changed from 0x4 (Drain and Reset) to 0x1 (GPU Reset Required)", policy) == ALERT


@pytest.mark.parametrize("severity", ["", "warn", "critical"])
@pytest.mark.parametrize("code", range(144, 151))
def test_only_fatal_nvlink5_errors_move_the_rank(code: int, severity: str) -> None:
    message = "UNIT  {}  XC0 i0 Link 03 (0x00000007 0x00000002)"
    assert response(code, message.format("Fatal"), severity=severity) == ("migrate", "slot")
    assert response(code, message.format("Nonfatal"), severity=severity) == ALERT


@pytest.mark.parametrize(
    ("reason", "action"), [(37, "migrate"), (38, "alert"), (40, "alert"), (42, "migrate")]
)
def test_link_down_that_needs_no_reset_only_alerts(reason: int, action: str) -> None:
    message = f"NETIR_LINK_EVT Fatal XC0 i0 Link 01 ({reason << 20 | 0x11:#010x} 0x00000000)"
    assert response(149, message)[0] == action


@pytest.mark.parametrize(
    ("name", "codes"), [("xid-suspect", [48, 94]), ("xid-warning", [63, 92]), ("xid-nvlink", [74, 145, 150])]
)
def test_replacement_of_a_released_rule_still_decides_for_its_codes(name: str, codes: list[int]) -> None:
    policy = with_rule(f'name = "{name}"\naction = "quarantine"\ncodes = {codes}')
    for code, detail in product(codes, ("", "UNIT Fatal", "UNIT Nonfatal")):
        assert response(code, detail, policy)[0] == "quarantine"
    assert response(46, policy=policy) == ("rebuild", "slot")


def test_every_released_rule_name_is_still_built_in_and_in_order() -> None:
    released = [rule.name for rule in read_policy(RELEASED).rules]
    assert [rule.name for rule in Policy().rules if rule.name in released] == released
