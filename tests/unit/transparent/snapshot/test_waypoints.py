"""A step that makes an object which a restore cannot build becomes a waypoint, or protection ends."""

from collections import Counter
from types import SimpleNamespace

from keepstep.transparent.capture import MAX_WAYPOINTS, Captured, RouteTracker
from keepstep.transparent.problems import Problem
from keepstep.transparent.records import CommitRecord, CommitState, WarmupRoute


def state(step):
    return CommitState(step=step, site="loop", heap=(), tensors=(), groups=b"")


def run(counts):
    """Return the record and the problems of each step, given the process-local objects in each."""
    routes = RouteTracker(SimpleNamespace(take_results=bytes))
    routes.resume(CommitRecord(state(0), WarmupRoute(sites=("loop",))))
    return [
        routes.record(Captured(state(step), Counter(native), ())) for step, native in enumerate(counts, 1)
    ]


def test_a_new_type_is_a_waypoint_although_there_have_been_more_objects():
    record, problems = run([{"profiler": 9}, {}, {"profiler": 9}, {"Late": 1}, {"Late": 1}])[-1]
    assert [waypoint.start.step for waypoint in record.route.waypoints] == [0, 3] and not problems


def test_objects_beyond_the_last_waypoint_are_a_problem_while_they_exist():
    growing = [{"Future": count} for count in range(1, MAX_WAYPOINTS + 2)]
    at_limit, beyond, freed = (problems for _, problems in run([*growing, {"Future": 1}])[-3:])
    assert not at_limit and not freed
    assert [problem.path for problem in beyond] == ["a new Future"]


def test_an_object_that_is_made_after_an_uncapturable_step_is_a_problem_while_it_exists():
    routes = RouteTracker(SimpleNamespace(take_results=bytes))
    routes.resume(CommitRecord(state(0), WarmupRoute(sites=("loop",))))
    routes.record(Captured(state(1), Counter(), (Problem("thread", "it runs", "Join it."),)))

    for step in (2, 3):
        _, (problem,) = routes.record(Captured(state(step), Counter(Late=1), ()))
        assert problem.path == "a new Late" and "could not be captured" in problem.reason
    assert not routes.record(Captured(state(4), Counter(), ()))[1]
