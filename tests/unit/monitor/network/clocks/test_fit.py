"""The max-margin fit, compared with a linear program."""

import numpy as np
import pytest
from scipy.optimize import linprog

from keepstep.monitor.network.clocks.fit import can_fit, fit_pairs
from tests.support.simulated_clocks import Fleet


def test_fit_equals_the_linear_program():
    fleet = Fleet(2, seed=1)
    fleet.queue = lambda source, target, times: fleet.random.exponential(50_000, len(times))
    windows = [fleet.reports() for _ in range(10)]
    pairs = [(reports["h1"].inbound[0].envelope, reports["h0"].inbound[0].envelope) for reports in windows]
    fits = fit_pairs(pairs)
    for index, (forward, reverse) in enumerate(pairs):
        centre_ns, base_ns = fits.centre_ns[index], fits.base_ns[index]
        # The variables are the value, the slope in ns/s and the margin.
        rows = [(1, (sent - centre_ns) / 1e9, 1) for sent, _ in forward]
        rows += [(-1, -(sent + transit - centre_ns) / 1e9, 1) for sent, transit in reverse]
        limits = [transit - base_ns for _, transit in forward] + [transit + base_ns for _, transit in reverse]
        best, least, most = (
            linprog(cost, rows, limits, bounds=[(None, None), (None, None), (0, None)]).x
            for cost in ((0, 0, -1), (0, 1, 0), (0, -1, 0))
        )
        found = fits.middle.value[index], fits.middle.slope[index] * 1e9, fits.margin[index]
        assert found == pytest.approx(best, abs=0.01)
        slopes = np.array([fits.min_slope[index], fits.max_slope[index]])
        assert slopes * 1e9 == pytest.approx([least[1], most[1]], abs=0.01)


@pytest.mark.parametrize("reverse", [(), ((10**9, 5),), ((3 * 10**9, 5), (4 * 10**9, 5))])
def test_directions_must_overlap_in_time(reverse):
    forward = ((0, 5), (2 * 10**9, 5))
    assert can_fit(forward, forward)
    assert not can_fit(forward, reverse)
