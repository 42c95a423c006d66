"""Describe what a policy would do about a signal, and what it has decided, without changing its state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from keepstep.core.events import OTHERS, UNKNOWN, SignalSeen
from keepstep.core.policy.rules import ANY, Policy, PolicyAction, Rule


def describe_response(policy: Policy, signal: SignalSeen) -> str:
    """Describe the response to a signal: "ignore (xid-application); 5 times in 3600 s: alert (...)"."""
    if signal.whose == OTHERS:
        return "not used by this job"
    at_once, lasting = "", []
    for rule in _matching(policy, signal):
        action = (
            PolicyAction.DRAIN if rule.action is PolicyAction.MIGRATE and signal.slot is None else rule.action
        )
        if signal.whose == UNKNOWN and action is not PolicyAction.IGNORE:
            action = PolicyAction.ALERT
        words = f"{action.value} ({rule.name})"
        if rule.times == 1 and rule.windows == 1:
            at_once = words
            break
        lasting.append(f"{_how_long(rule)}: {words}")
    return "; ".join(filter(None, [at_once, *lasting]))


def value_thresholds(policy: Policy) -> dict[str, float]:
    """Map each kind to the lowest threshold above which a rule matches regardless of severity."""
    found: dict[str, float] = {}
    for rule in policy.rules:
        if rule.above is not None and rule.severity == "info" and rule.kind != ANY:
            found[rule.kind] = min(rule.above, found.get(rule.kind, rule.above))
    return found


def describe_decision(body: Mapping[str, Any]) -> str:
    """Describe a decision from its ledger entry."""
    ranks = body["ranks"]
    subject = f" rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}" if ranks else ""
    if body["refused"]:
        return f"cannot {body['action']}{subject}: {body['refused']}"
    return f"{'would ' if body['dry_run'] else ''}{body['action']}{subject} ({body['rule']})"


def _matching(policy: Policy, signal: SignalSeen) -> list[Rule]:
    found = [rule for rule in policy.rules if rule.matches(signal)]
    return [rule for rule in found if (rule.source, rule.kind) != (ANY, ANY)] or found


def _how_long(rule: Rule) -> str:
    frequent = f"{rule.times} times in " if rule.times > 1 else ""
    windows = f"each of {rule.windows} windows of " if frequent else f"{rule.windows} windows of "
    return f"{frequent}{windows if rule.windows > 1 else ''}{rule.window_s:g} s"
