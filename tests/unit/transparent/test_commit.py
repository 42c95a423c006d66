"""A rank's compute time, from which stragglers are found, leaves out its snapshots."""

from unittest import mock

import pytest

from keepstep.transparent.commit import CommitCoordinator
from keepstep.worker.groups.work import WaitTimer


@pytest.mark.parametrize(
    ("last_bucket_ns", "device_ns", "computed_ns"), [(0, 0, 100), (80, 0, 80), (0, 30, 130)]
)
def test_capture_is_subtracted_from_the_compute_time_once(last_bucket_ns, device_ns, computed_ns):
    commits, waits, clock = mock.Mock(), WaitTimer(), [100]
    commits._session.groups.waits, waits.handed_ns = waits, last_bucket_ns
    commits._capture = lambda point, device_wait: clock.append(150)
    with mock.patch("time.monotonic_ns", side_effect=lambda: clock[-1]):
        CommitCoordinator._timed_capture(commits, None, mock.Mock(within_capture_ns=device_ns))
        waits.end(150)  # the barrier
    assert waits.take(150) == computed_ns
