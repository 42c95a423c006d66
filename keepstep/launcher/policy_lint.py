"""Find valid policy rules that can never fire, because they are shadowed or match no known signal."""

from __future__ import annotations

from collections.abc import Iterator

from keepstep.core.events import SEVERITIES
from keepstep.core.network import signals as network
from keepstep.core.policy.rules import ANY, Policy, Rule
from keepstep.escaping import for_terminal
from keepstep.launcher.health_sources import SOURCE_CLASSES

MIN_READ_INTERVAL_S = 5.0  # no source reads a value more often
CONTROLLER_SIGNALS = {"straggler": ("slow_rank",), network.SOURCE: network.KINDS}
MAX_COMPARED_RULES = 500  # comparing every pair takes quadratic time


def policy_warnings(policy: Policy) -> list[str]:
    """Return one line, with the file and line number, for each of the user's rules that is unreachable."""
    warnings = [
        f"{policy.origins[name]}: rule {name!r} is unreachable: {why}"
        for name, why in unreachable_rules(policy)
        if name in policy.origins
    ]
    if len(policy.rules) > MAX_COMPARED_RULES:
        warnings.append(f"only the policy's first {MAX_COMPARED_RULES} rules were compared with each other")
    return [for_terminal(warning) for warning in warnings]


def network_warnings(policy: Policy) -> list[str]:
    """Return a warning if the policy ignores the fleet monitor, as one saved by an earlier release does."""
    if any(rule.source == network.SOURCE or rule.kind == network.UPLINK_LOSS for rule in policy.rules):
        return []
    return [
        "the policy has no rule for the source network, so a node with a bad link will not be drained: copy "
        "the network rules from `keepstep policy show`, or set defaults = true"
    ]


def unreachable_rules(policy: Policy) -> Iterator[tuple[str, str]]:
    """Yield each unreachable rule's name and the reason. Signals from custom sources are not known here."""
    for index, rule in enumerate(policy.rules):
        earlier = policy.rules[:index] if index < MAX_COMPARED_RULES else ()
        before = next((one for one in earlier if _covers(one, rule)), None)
        if before is not None:
            yield rule.name, f"the earlier rule {before.name!r} takes every signal that it matches"
        elif (why := _unknown_signal(rule) or _why_window_is_too_short(rule)) is not None:
            yield rule.name, why


def _covers(first: Rule, rule: Rule) -> bool:
    """Return whether `first` fires immediately on every signal that `rule` matches."""
    if (first.source, first.kind) == (ANY, ANY) and (rule.source, rule.kind) != (ANY, ANY):
        return False  # a catch-all rule sees only signals that no other rule matches
    return (
        first.times == first.windows == 1
        and first.source in (ANY, rule.source)
        and first.covers_kind(rule.source, rule.kind)
        and (not first.codes or (bool(rule.codes) and set(rule.codes) <= set(first.codes)))
        and SEVERITIES.index(first.severity) <= SEVERITIES.index(rule.severity)
        and (first.above is None or (rule.above is not None and rule.above >= first.above))
        and (not first.over_limit or rule.over_limit)
        and first.detail.lower() in rule.detail.lower()
    )


def _unknown_signal(rule: Rule) -> str | None:
    sent = {name: tuple(source.kinds) for name, source in SOURCE_CLASSES.items()} | CONTROLLER_SIGNALS
    if rule.source != ANY and rule.source not in sent:
        return f"there is no source {rule.source!r} ({', '.join(sent)}), unless you post its signals yourself"
    known_kinds = {kind for name, kinds in sent.items() if rule.source in (ANY, name) for kind in kinds}
    if rule.kind not in known_kinds and rule.kind.strip().lower() in known_kinds:
        return f"the kind is spelt {rule.kind.strip().lower()!r}, unless your own check sends {rule.kind!r}"
    if rule.source == ANY or ANY in known_kinds or rule.kind in (ANY, *known_kinds):
        return None  # custom checks can send any kind
    return f"{rule.source} sends no {rule.kind!r}, only {', '.join(sorted(known_kinds))}"


def _why_window_is_too_short(rule: Rule) -> str | None:
    """Return a reason if the rule needs more readings than its window can contain."""
    if rule.above is None and not rule.over_limit:
        return None
    source = SOURCE_CLASSES.get(rule.source)
    every_s = MIN_READ_INTERVAL_S if source is None else max(MIN_READ_INTERVAL_S, source.interval_s)
    if rule.source == "report" or rule.times <= rule.window_s / every_s + 1:
        return None
    return f"it needs {rule.times} readings within {rule.window_s:g} s, but there is one every {every_s:g} s"
