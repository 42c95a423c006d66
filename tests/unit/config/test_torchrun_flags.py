"""PET_ variables, node rank detection and NUMA binding."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.config.addresses import Endpoint
from keepstep.config.node_rank import find_node_rank
from keepstep.config.numa import cpus_by_slot
from keepstep.config.settings import resolve
from keepstep.config.torchrun_flags import with_environment
from keepstep.core.devices import GpuIdentity
from keepstep.errors import UsageError


def test_pet_variables_fill_in_missing_flags(tmp_path: Path) -> None:
    environ = {
        "PET_ROLE": "b",
        "PET_MODULE": "1",
        "PET_NO_PYTHON": "0",
        "PET_RDZV_ENDPOINT": "",
        "PET_TEE": "3",
    }
    assert with_environment({"role": "a"}, environ) == {"role": "a", "module": "1", "no_python": None}
    settings = resolve({}, {**environ, "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "9"}, tmp_path)
    assert (settings["tee"], settings["rdzv_endpoint"], settings["shutdown_timeout"]) == ("3", None, 9)
    with pytest.raises(UsageError, match="PET_MODULE must be yes or no"):
        with_environment({}, {"PET_MODULE": "perhaps"})


def test_hang_timeout_takes_seconds_or_units(tmp_path: Path) -> None:
    for text in ("90", "90s", "1min30s"):
        assert resolve({"hang_timeout": text}, {}, tmp_path)["hang_timeout"] == 90
    for text in ("nan", "-1", "soon", ""):
        with pytest.raises(UsageError, match="--hang-timeout must be a duration"):
            resolve({"hang_timeout": text}, {}, tmp_path)


@pytest.mark.parametrize(
    ("environ", "rank"),
    [
        ({"JOB_COMPLETION_INDEX": "2"}, 2),
        ({"SLURM_NODEID": "3", "SLURM_STEP_NUM_NODES": "4"}, 3),
        ({"SLURM_NODEID": "0", "SLURM_STEP_NUM_NODES": "1", "NODE_RANK": "1"}, 1),
    ],
)
def test_node_rank_comes_from_the_scheduler(environ: dict[str, str], rank: int) -> None:
    assert find_node_rank(Endpoint("127.0.0.1", 1), 4, environ, binds=False) == rank


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        ("node", [range(8, 15), range(8), range(8)]),
        ("socket", [range(15)] * 3),
        ("exclusive", [range(8, 15), range(4), range(4, 8)]),
        ("core-complex", [range(8, 12), range(4), range(4, 8)]),
    ],
)
def test_numa_binding_follows_each_slots_gpu(tmp_path: Path, mode: str, expected: list[range]) -> None:
    cards = [GpuIdentity(index=index, bus=f"0000:0{index}:00") for index in range(3)]
    files = {f"bus/pci/devices/{card.bus}.0/numa_node": str(card.index // 2) for card in cards}
    files |= {"devices/system/node/node0/cpulist": "0-7\n", "devices/system/node/node1/cpulist": "8-15\n"}
    for cpu in range(16):
        folder = f"devices/system/cpu/cpu{cpu}"
        files[f"{folder}/topology/core_siblings_list"] = "0-15"
        files[f"{folder}/topology/thread_siblings_list"] = f"{cpu & ~1},{cpu | 1}"
        files[f"{folder}/cache/index3/level"] = "3"
        files[f"{folder}/cache/index3/shared_cpu_list"] = f"{cpu & ~3}-{cpu | 3}"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    found = cpus_by_slot(mode, cards, ("2", "0", "1"), frozenset(range(15)), tmp_path)
    assert found == {slot: frozenset(cpus) for slot, cpus in enumerate(expected)}
