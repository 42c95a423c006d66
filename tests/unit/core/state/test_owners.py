"""Each part of the controller's `JobState` is written by one feature. The others read it, or call its methods."""

import ast
import dataclasses
from pathlib import Path

import pytest

from keepstep.core.state.job_state import JobState

PACKAGE = Path(__file__).resolve().parents[4] / "keepstep"

# The modules and packages of `keepstep.core.job` that make up the larger features.
STARTUP = ("startup", "launch/first_start", "modes", "launch/fallback")
RECOVERY = ("decisions", "progress", "restarts_in_place", "failures/worker_loss", "retries")
NODES = ("failures/agents", "failures/node_failure", "failures/partition")
CHECKPOINTS = ("checkpointing", "checkpoint_rules", "resuming", "ending/early_exit")
ONLY_METHODS = ()

OWNERS = {
    "config": ONLY_METHODS,
    "lifecycle": ONLY_METHODS,
    "members": ONLY_METHODS,
    "members.launch": STARTUP,
    "generations": ONLY_METHODS,
    "all_members": ("broadcast",),
    "incident_count": ONLY_METHODS,
    "ledger_lost": ("machine",),
    "progress": RECOVERY,
    "recovery": RECOVERY,
    "restarts": ("protection/restart_budget",),
    "script_restarts": ("protection/script_restarts",),
    "failed_generations": ("retries/escalation",),
    "exception_retries": ("retries/exceptions",),
    "nan_reports": ("retries/nan",),
    "rehearsal": ("retries/rehearsal",),
    "canceled_rehearsal_steps": ("retries/rehearsal",),
    "rereadings": ("rereading",),
    "stalls": ("suspicions/stalls", "suspicions/timeouts"),
    "suspicions": ("suspicions",),
    "early_warm_ups": ("suspicions/early_warm_ups",),
    "outage": ("retries/storage",),
    "observed": ("observe_mode",),
    "waiting": ("waiting",),
    "finish": ("ending/shutdown",),
    "nodes": NODES,
    "node_health": NODES,
    "peer_directory": NODES,
    "broadcast": ("broadcast",),
    "policy": ("failures/policy_actions",),
    "policy_quarantined": ("failures/policy_actions",),
    "protection": ("protection", "divergence"),
    "mirrors": ("protection/mirrors", "protection/mirror_locality", "protection/shared_mirrors"),
    "verification": ("protection/verification", "protection/notices", "protection/inputs"),
    "checkpoints": CHECKPOINTS,
    "spare_pool": ("scheduling/spare_checks",),
    "moves": ("scheduling/migration",),
    "exclusions": ("scheduling/exclusions",),
    "node_groups": ("scheduling/node_groups",),
    "gpus": ("scheduling/gpus",),
    "fill": ("scheduling/backfill",),
    "preemptions": ("scheduling/preemption",),
    "resize": ("resizing", "launch/sizes"),
    "_cache": ONLY_METHODS,
}
# Every feature queues actions, and adds what it learns to the open incident and to the record of a worker.
SHARED = {"actions", "incident", "members.workers"}
LEDGER_REPLAY = "core/job/ledger_replay"  # fills all parts, before any feature runs

CONTAINER_WRITES = {
    *("add", "append", "extend", "insert", "setdefault", "update", "sort"),
    *("clear", "discard", "pop", "popitem", "remove", "difference_update", "intersection_update"),
}


def path_in_state(node, aliases):
    """Return the attribute names that lead from the job's state to `node`, or None if it is something else."""
    match node:
        case ast.Name("state") | ast.Attribute(attr="state"):
            return ()
        case ast.Name(name):
            return aliases.get(name)
        case ast.Subscript(value) | ast.NamedExpr(value=value) | ast.Call(ast.Attribute(value, "get")):
            return path_in_state(value, aliases)
        case ast.Attribute(value, name) if (path := path_in_state(value, aliases)) is not None:
            return (*path, name)
    return None


def aliases_in(function):
    """Return the paths of the local variables that are assigned from the state."""
    aliases = {}
    for node in ast.walk(function):
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
                assignments = zip(targets, values, strict=False)
            case ast.Assign([target, *_], value) | ast.NamedExpr(target, value):
                assignments = [(target, value)]
            case _:
                continue
        for target, value in assignments:
            if isinstance(target, ast.Name) and (path := path_in_state(value, aliases)):
                aliases[target.id] = path
    return aliases


def writes_in(source):
    """Yield the line and the part of each write. An object that is passed to a function is not followed."""
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef):
            continue
        aliases = aliases_in(function)
        for node in ast.walk(function):
            match node:
                case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                    path = path_in_state(node, aliases)
                case ast.Call(ast.Attribute(container, method)) if method in CONTAINER_WRITES:
                    path = path_in_state(container, aliases)
                case _:
                    continue
            if path:
                inner_part = ".".join(path[:2])
                yield node.lineno, inner_part if inner_part in {*OWNERS, *SHARED} else path[0]


def test_every_part_has_an_owner():
    parts = {name for name in (*OWNERS, *SHARED) if "." not in name}
    assert parts == {field.name for field in dataclasses.fields(JobState)}


@pytest.mark.parametrize(
    "statement",
    [
        "state.resize.save = None",
        "self.state.resize.trained_size += 1",
        "state.resize.failed_sizes.clear()",
        "del state.resize.growths_s[0]",
        "config, resize = state.config, state.resize; resize.save = None",
        "(save := state.resize.save); save.name = 'a'",
    ],
)
def test_a_write_is_found(statement):
    assert list(writes_in(f"def rule(state): {statement}")) == [(1, "resize")]


@pytest.mark.slow
def test_only_its_feature_writes_a_part():
    foreign_writes = []
    for path in sorted((PACKAGE / "core/job").rglob("*.py")):
        module = path.relative_to(PACKAGE).with_suffix("")
        if module == Path(LEDGER_REPLAY):
            continue
        for line, part in writes_in(path.read_text(encoding="utf-8")):
            if part in SHARED or any(module.is_relative_to(f"core/job/{owner}") for owner in OWNERS[part]):
                continue
            foreign_writes.append(f"{module}.py:{line} writes {part}")
    assert not foreign_writes, "call a method of the part instead:\n" + "\n".join(foreign_writes)
