"""The DCGM exporter's output: blank values, counters, stale Xids, missing GPUs and absent metrics."""

from __future__ import annotations

import csv
from pathlib import Path

import pytest

from keepstep.core.events import SignalSeen
from keepstep.core.policy.rules import PolicyAction
from keepstep.monitor.source import Place
from keepstep.monitor.sources import dcgm
from keepstep.monitor.sources.prometheus import ALL_MISSING_AFTER, PrometheusSource
from tests.support.health_signals import actions, warnings

COUNTERS_FILE = Path(__file__).resolve().parents[4] / dcgm.COUNTERS_FILE
BLANK = "9223372036854775794"
BLANKS = (
    *("2147483632", "2147483635", "2.147483634e+09", "2.14748e+09"),
    *("140737488355328.000000", "140737488355331.000000", "1.40737e+14"),
    *("9223372036854775792", BLANK, "9.223372036854776e+18", "9.22337e+18"),
)
ALERT = [("others", PolicyAction.ALERT)]


def gpu(number: int, labels: str = "", **values: object) -> str:
    return "".join(
        f'DCGM_FI_DEV_{name}{{gpu="{number}"{labels}}} {value}\n' for name, value in values.items()
    )


def scrape(folder: Path, *texts: str | None, **metrics: str) -> list[list[SignalSeen]]:
    """Poll once for each text. None is a scrape that fails."""
    file = folder / "gpus.prom"
    source, polls = PrometheusSource(Place("n0", 2), str(file), metrics), []
    for text in texts:
        if text is None:
            file.unlink(missing_ok=True)
            with pytest.raises(OSError):
                list(source.poll(0.0))
        else:
            file.write_text(text)
            polls.append(list(source.poll(0.0)))
    return polls


def values(polls: list[list[SignalSeen]], kind: str) -> list[tuple[float | None, str]]:
    return [(item.value, item.severity) for poll in polls for item in poll if item.kind == kind]


@pytest.mark.parametrize("blank", [*BLANKS, "-14", "NaN"])
def test_blank_value_is_no_reading_in_any_field(tmp_path: Path, blank: str) -> None:
    names = [name.removeprefix("DCGM_FI_DEV_") for name in dcgm.METRICS]
    rest = gpu(0, SM_CLOCK=1400, SLOWDOWN_TEMP=90, MEM_MAX_OP_TEMP=95)
    real, blanks = (rest + gpu(0, **dict.fromkeys(names, value)) for value in (0, blank))
    polls = scrape(tmp_path, real, blanks, blanks, real)
    assert polls[1] == polls[2] == []
    assert actions(polls) == []


@pytest.mark.parametrize("blank", BLANKS)
def test_blank_value_is_skipped_only_in_dcgm_metrics(tmp_path: Path, blank: str) -> None:
    text = gpu(0, FAN_SPEED=blank, TOTAL_ENERGY_CONSUMPTION=3e12) + f"other_bytes {blank}\n"
    own = {
        "DCGM_FI_DEV_FAN_SPEED": "fan",
        "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION": "energy",
        "other_bytes": "bytes",
    }
    assert {item.kind for item in scrape(tmp_path, text, **own)[0]} == {"energy", "bytes", "source"}


def test_blank_limit_falls_back_to_the_next_one(tmp_path: Path) -> None:
    [poll] = scrape(tmp_path, gpu(0, GPU_TEMP=91, SLOWDOWN_TEMP=BLANK, GPU_MAX_OP_TEMP=88))
    assert [(item.limit, item.severity) for item in poll if item.kind == "temperature"] == [(88, "warn")]


def test_counter_continues_after_one_of_its_parts_was_blank(tmp_path: Path) -> None:
    texts = [
        gpu(0, NVLINK_RECOVERY_ERROR_COUNT_TOTAL=3, NVLINK_CRC_DATA_ERROR_COUNT_TOTAL=count)
        for count in (BLANK, 40, BLANK, 40, BLANK, 41)
    ]
    assert values(scrape(tmp_path, *texts), "nvlink_errors") == [
        (3, "info"),
        *[(43, "info")] * 4,
        (44, "warn"),
    ]


def test_counter_reset_and_second_pod_are_no_increase(tmp_path: Path) -> None:
    first, second = (gpu(0, f',pod="{pod}"', ECC_DBE_VOL_TOTAL=2) for pod in "ab")
    polls = scrape(tmp_path, first, first + second, second, gpu(0, ECC_DBE_VOL_TOTAL=0), first)
    assert values(polls, "ecc_volatile") == [*[(2, "info")] * 3, (0, "info"), (2, "warn")]


def test_only_a_new_uncorrectable_row_remap_alerts(tmp_path: Path) -> None:
    counts = ((2, 1), (2, 5), (0, 0), (2, 5), (3, 5))
    polls = scrape(
        tmp_path, *(gpu(0, UNCORRECTABLE_REMAPPED_ROWS=a, CORRECTABLE_REMAPPED_ROWS=b) for a, b in counts)
    )
    assert [warnings(poll) for poll in polls] == [*[set()] * 4, {("gpu0", "rows_uncorrectable")}]
    assert actions(polls) == ALERT


def test_blackwell_link_recovery_alerts(tmp_path: Path) -> None:
    assert actions(scrape(tmp_path, *(gpu(0, NVLINK_COUNT_LINK_RECOVERY_EVENTS=n) for n in (1, 2)))) == ALERT


def test_stale_xid_is_not_reported_after_a_restart_or_beside_another(tmp_path: Path) -> None:
    stale = gpu(0, ',err_code="79"', XID_ERRORS=79)
    both = stale + gpu(0, ',err_code="31"', XID_ERRORS=31)
    polls = scrape(tmp_path, "", stale, None, "", gpu(0, XID_ERRORS=BLANK), stale, both, both)
    assert [item.code for poll in polls for item in poll if item.kind == "xid"] == [31]


def test_first_xid_after_a_blank_gauge_is_acted_on(tmp_path: Path) -> None:
    polls = scrape(tmp_path, gpu(1, XID_ERRORS=BLANK), gpu(1, XID_ERRORS=79))
    assert actions(polls) == [("xid-lost", PolicyAction.REBUILD)]


@pytest.mark.parametrize("remains", ["", gpu(1, GPU_TEMP=BLANK, SLOWDOWN_TEMP=90, XID_ERRORS=0)])
def test_gpu_without_readings_alerts_until_it_is_back(tmp_path: Path, remains: str) -> None:
    both, one = gpu(0, GPU_TEMP=50) + gpu(1, GPU_TEMP=50), gpu(0, GPU_TEMP=50) + remains
    polls = scrape(tmp_path, both, one, both, one, one, both, both)
    assert [warnings(poll) for poll in polls] == [*[set()] * 4, {("gpu1", "missing")}, set(), set()]
    assert values(polls, "missing") == [(1, "warn"), (0, "info")]
    assert actions(polls) == ALERT


def test_exporter_restart_and_new_mig_layout_lose_no_gpu(tmp_path: Path) -> None:
    before, after = (gpu(0, f',GPU_I_ID="{number}"', GPU_TEMP=50) + gpu(1, GPU_TEMP=50) for number in (1, 7))
    restart = [*[None] * 10, *[""] * (ALL_MISSING_AFTER - 1)]
    assert actions(scrape(tmp_path, before, *restart, before, after, after, after)) == []
    assert actions(scrape(tmp_path, before, *[""] * ALL_MISSING_AFTER)) == ALERT * 2


def test_absent_metrics_are_named_once_and_the_shipped_list_has_them_all(tmp_path: Path) -> None:
    rows = list(csv.reader(line for line in COUNTERS_FILE.read_text().splitlines() if line[:1] not in "#"))
    assert {(len(row), row[1]) for row in rows} == {(3, " gauge"), (3, " counter")}
    assert {row[0] for row in rows} <= {*dcgm.METRICS, *dcgm.LIMITS}
    few, shipped = gpu(0, GPU_TEMP=50), "".join(f'{row[0]}{{gpu="0"}} 0\n' for row in rows)
    polls = scrape(tmp_path, few, few, shipped, "")
    notices = [[item.detail for item in poll if item.kind == "source"] for poll in polls]
    assert notices[1:] == [[], ["all metrics are exported"], []]
    [notice] = notices[0]
    assert dcgm.COUNTERS_FILE in notice and "ROW_REMAP_PENDING" in notice and "GPU_TEMP" not in notice
    assert notice.endswith("MEM_MAX_OP_TEMP")


def test_misspelt_extra_metric_is_named(tmp_path: Path) -> None:
    [[notice]] = scrape(tmp_path, "fan_rpm 900\n", fan_rmp="fan")
    assert notice.detail == "absent metrics (check `metrics` in [sources.prometheus]): fan_rmp"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_file_saved_on_windows_is_read(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "gpus.prom"
    file.write_text(gpu(0, ',site="Malmö"', GPU_TEMP=50), encoding=encoding, newline="\r\n")
    assert values([list(PrometheusSource(Place("n0"), str(file)).poll(0.0))], "temperature") == [(50, "info")]


def test_renamed_metrics_give_the_same_signals(tmp_path: Path) -> None:
    def polls(names: list[str]) -> list[list[SignalSeen]]:
        return scrape(
            tmp_path, *("".join(f'{name}{{gpu="0"}} {value}\n' for name in names) for value in (0, 79))
        )

    renamed = polls(list(dcgm.EARLIER_NAMES))
    assert renamed == polls(list(dcgm.EARLIER_NAMES.values()))
    assert ("xid-lost", PolicyAction.REBUILD) in actions(renamed)
    assert set(dcgm.EARLIER_NAMES.values()) <= {*dcgm.METRICS, *dcgm.LIMITS}


def test_exporter_upgrade_repeats_no_xid_and_counts_nothing_twice(tmp_path: Path) -> None:
    old, new = gpu(0, XID_ERRORS=79, PCIE_REPLAY_COUNTER=500), gpu(0, XID_ERROR=79, PCIE_REPLAY_TOTAL=500)
    polls = scrape(tmp_path, old, old + new, new)
    assert values(polls, "pcie_replays") == [(500, "info")] * 3
    assert actions(polls) == []
