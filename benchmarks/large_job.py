"""A simulation of transparent mode with 2,048 ranks on 256 nodes, Megatron's groups, a 70B model and TLS.

The job starts, is verified, loses a node and saves a checkpoint, all with default limits and deadlines. A job of 256
ranks does the same, to show how the cost grows. `simulated_job/` says what is simulated. A quick run has 96 ranks.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.simulated_job.job import SimulatedJob, SimulatedJobError, SimulatedJobResult
from benchmarks.simulated_job.workload import RANKS_PER_NODE
from benchmarks.support.common import Options, start, table, write_results

QUICK_RANKS = 96
SMALL_RANKS = 256
FULL_RANKS = 2048


def simulate(ranks: int) -> SimulatedJobResult:
    """Run one job. Raises SystemExit if it fails, and then keeps its logs."""
    folder = Path(tempfile.mkdtemp(prefix="simulated-job-"))
    try:
        result = SimulatedJob(ranks // RANKS_PER_NODE, folder).run()
    except SimulatedJobError as error:
        last_lines = (folder / "controller.log").read_text()[-3000:]
        raise SystemExit(f"{last_lines}\n{ranks} ranks: {error}. The logs are in {folder}.") from None
    shutil.rmtree(folder)
    return result


def main(options: Options) -> None:
    small = None if options.quick else simulate(SMALL_RANKS)
    ranks = QUICK_RANKS if options.quick else FULL_RANKS
    result = simulate(ranks)
    figures = {
        "ranks": ranks,
        "recovery_cpu_s": max(result.recovery_cpu_s.values()),
        **{f"{kind}_cpu_s": cpu_s for kind, cpu_s in result.recovery_cpu_s.items()},
        "extra_sockets": result.extra_sockets,
        **result.traffic,
    }
    if small is not None:
        figures["recovery_growth"] = figures["recovery_cpu_s"] / max(small.recovery_cpu_s.values())
    print(table(("figure", "measured"), list(figures.items())))
    write_results(options, figures)


if __name__ == "__main__":
    start(main, __doc__)
