"""A script that plots with Matplotlib is verified, and its recoveries are exact."""

from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills


def test_figures_survive_a_kill_of_the_rank_that_plots(tmp_path):
    job = JobDescription("plots.py", environment={"MPLBACKEND": "Agg"})
    outcome = check(tmp_path, job, [Drills(), Kill(18, ranks=(0,))])

    assert outcome.incidents[0]["bit_exact"], outcome.describe()
