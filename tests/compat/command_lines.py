"""Observe what command lines and pod templates do. Run as a script, it records that: see README.md.

It knows Keepstep only as `python -m keepstep`, so it works with every release.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import yaml

TIMEOUT_S = 100
EXIT_USAGE = 2
OUTCOMES_FILE = "command-lines.json"
TEMPLATES_FILE = "pod-templates.txt"
SLURM = "submit slurm --dry-run"
KUBERNETES = "submit kubernetes --dry-run --image train:1"
# `srun N` stands for a step with N tasks on one node, and {task} for each task's number.
LINES = (
    "run --spares 0 --nproc_per_node=2 train.py --nnodes 3 'a b' '' -- -x",
    "run --spares 0 train.py -- -x",
    "srun 2 run --spares 0 train.py --out runs",
    "srun 2 run --spares 0 train.py --out runs/{task}",
    f"{SLURM} --nodes 2 --spare-nodes 1 --gpus-per-node 4 train.py --nodes 3",
    f"{SLURM} --gres gpu:h100:8 train.py",
    f"{SLURM} --sbatch=--gres=gpu:8 train.py",
    f"{SLURM} --sbatch=--gres=gpu:8 --nproc-per-node 4 train.py",
    f"{SLURM} --sbatch=--container-image=train:1 train.py",
    f"{SLURM} train.py -- -x",
    f"{KUBERNETES} --nodes 2 --spare-nodes 1 --gpus-per-node 4 train.py --nodes 3",
    f"{KUBERNETES} --volume work:/workspace --checkpoint-dir saves train.py",
    f"{KUBERNETES} train.py -- -x",
)
SCRIPT = """import json, os, sys
if "RANK" not in os.environ:  # release 0.1.0 assigns ranks in init(), and requires a loop
    import keepstep, torch
    run = keepstep.init()
    os.environ.update(RANK=str(run.rank), WORLD_SIZE=str(run.world_size))
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(torch.utils.data.DataLoader(torch.ones(1, 1))):
        with step as batch:
            model(batch).sum().backward()
            optimizer.step()
if os.environ["RANK"] == "0":
    with open(f"job-{os.getpid()}.json", "w") as file:
        json.dump({"world_size": int(os.environ["WORLD_SIZE"]), "arguments": sys.argv[1:]}, file)
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LineOutcome:
    """The result of a command line.

    Attributes:
        jobs: The `world_size` and the script's `arguments` of each job that ran, or would be submitted.
        console: The error output, which is neither recorded nor compared.
    """

    exit_code: int
    jobs: list[dict[str, Any]]
    console: str = field(default="", compare=False)


def observe(line: str) -> LineOutcome:
    """Run a line in an empty directory."""
    words = shlex.split(line)
    environments: list[dict[str, str]] = [{}]
    if words[0] == "srun":
        environments = _step_environments(int(words[1]))
        words = words[2:]
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup:
        Path(folder, "train.py").write_text(SCRIPT)
        processes = []
        for task, environment in enumerate(environments):
            process = subprocess.Popen(
                [sys.executable, "-m", "keepstep", *(word.format(task=task) for word in words)],
                cwd=folder,
                env=os.environ | environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            processes.append(cleanup.enter_context(process))
            cleanup.callback(process.terminate)
        outputs, errors = zip(*(process.communicate(timeout=TIMEOUT_S) for process in processes), strict=True)
        exit_code = max((process.returncode for process in processes), key=abs)
        jobs = [json.loads(path.read_text()) for path in Path(folder).glob("job-*.json")]
    if words[0] == "submit" and exit_code == 0:
        jobs = [_submitted_job(words[1], outputs[0])]
    return LineOutcome(exit_code=exit_code, jobs=sorted(jobs, key=str), console="".join(errors))


def _step_environments(tasks: int) -> list[dict[str, str]]:
    step = {
        "SLURM_JOB_ID": str(secrets.randbelow(10**9)),
        "SLURM_STEP_ID": "0",
        "SLURM_STEP_NODELIST": "localhost",
        "SLURM_NODEID": "0",
        "SLURM_STEP_TASKS_PER_NODE": str(tasks),
    }
    return [step | {"SLURM_LOCALID": str(task), "SLURM_PROCID": str(task)} for task in range(tasks)]


def _submitted_job(scheduler: str, dry_run: str) -> dict[str, Any]:
    if scheduler == "slurm":
        words = shlex.split(dry_run.partition("\nexec ")[2].replace("\\\n", ""))
    else:
        words = _pods(dry_run)["controller"]["spec"]["containers"][0]["args"]
    script = words.index("train.py")
    flags = dict(word.split("=", 1) for word in words[:script] if "=" in word)
    return {
        "world_size": int(flags["--nnodes"]) * int(flags["--nproc-per-node"]),
        "arguments": words[script + 1 :],
    }


def _pods(dry_run: str) -> dict[str, Any]:
    controller, *_, nodes = yaml.safe_load_all(dry_run)
    return {"controller": controller["spec"]["template"], "node": nodes["spec"]["template"]}


def template_effects(release: Path) -> Iterator[str]:
    """Yield the fields that each of a release's templates sets in the pods, or removes from them."""

    def fields(*options: str) -> set[str]:
        command = [sys.executable, "-m", "keepstep", *KUBERNETES.split(), "--name=a", *options, "train.py"]
        return set(_fields("", _pods(subprocess.check_output(command, text=True, timeout=TIMEOUT_S))))

    defaults = fields()
    for path in sorted(release.glob("pod-templates/*")):
        found = fields(f"--pod-template={path}")
        yield from (f"{path.name} sets {text}" for text in sorted(found - defaults))
        yield from (f"{path.name} removes {text}" for text in sorted(defaults - found))


def _fields(path: str, value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _fields(f"{path}.{key}", item)
    elif isinstance(value, list):
        for item in value:
            name = item.get("name", "") if isinstance(item, dict) else ""
            yield from _fields(f"{path}[{name}]", item)
    else:
        yield f"{path} = {json.dumps(value)}"


def _add_outcomes(path: Path) -> None:
    outcomes = json.loads(path.read_text())
    for line in LINES:
        if line not in outcomes:
            outcomes[line] = asdict(observe(line))
            console = outcomes[line].pop("console")
            print(f"{line}: {outcomes[line]}\n{console}")
            if outcomes[line]["exit_code"] != (0 if outcomes[line]["jobs"] else EXIT_USAGE):
                sys.exit(
                    "the release neither ran nor refused this line: check that it supports this environment"
                )
    path.write_text(json.dumps(outcomes, indent=1) + "\n")


def _record(release: Path) -> None:
    """Add the records that the release's folder lacks. Only releases up to 0.6.0 have command lines."""
    if (release / OUTCOMES_FILE).exists():
        _add_outcomes(release / OUTCOMES_FILE)
    if (release / "pod-templates").exists() and not (release / TEMPLATES_FILE).exists():
        (release / TEMPLATES_FILE).write_text("".join(f"{line}\n" for line in template_effects(release)))


if __name__ == "__main__":
    _record(Path.cwd())
