"""The available memory is the lowest among the host and the cgroups."""

import pytest

from keepstep.system.host_memory import HostMemory, read_host_memory

MEMINFO = {"proc/meminfo": "MemTotal: 1000 kB\nMemAvailable: 800 kB\nHugePages_Total: 0\n"}
V2_LIMIT_ON_ANCESTOR = {
    "proc/self/cgroup": "0::/job/step\n",
    "sys/fs/cgroup/job/step/memory.max": "max\n",
    "sys/fs/cgroup/job/memory.max": "5000\n",
    "sys/fs/cgroup/job/memory.current": "4000\n",
    "sys/fs/cgroup/job/memory.stat": "shmem 900\ninactive_file 200\nactive_file 100\n",
}
V1_IN_CONTAINER = {
    "proc/self/cgroup": "4:memory:/docker/abc\n0::/\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "5000\n",
    "sys/fs/cgroup/memory/memory.usage_in_bytes": "4000\n",
    "sys/fs/cgroup/memory/memory.stat": "inactive_file 1\ntotal_inactive_file 300\n",
}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, HostMemory(0, 0)),
        (MEMINFO, HostMemory(800 << 10, 1000 << 10)),
        (MEMINFO | V2_LIMIT_ON_ANCESTOR, HostMemory(1300, 5000)),
        (MEMINFO | V2_LIMIT_ON_ANCESTOR | {"sys/fs/cgroup/job/memory.high": "4500"}, HostMemory(800, 4500)),
        (MEMINFO | V1_IN_CONTAINER, HostMemory(1300, 5000)),
    ],
    ids=["nothing", "host", "v2", "v2-high", "v1"],
)
def test_tightest_limit_applies(tmp_path, files, expected):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert read_host_memory(tmp_path) == expected


def test_this_host_has_memory():
    memory = read_host_memory()
    assert 0 < memory.available_bytes <= memory.total_bytes


@pytest.mark.parametrize(("available_gib", "interval_s"), [(20, 0.25), (2, 0.125), (0, 0.02)])
def test_memory_is_checked_more_often_near_its_limit(available_gib, interval_s):
    assert HostMemory(available_gib << 30, 40 << 30).check_interval_s == interval_s
