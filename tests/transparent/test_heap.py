"""State that only a copy of the heap can carry over: autograd graphs, moving variables, large lists and open files."""

from tests.transparent.harness import Job, Kill, check


def test_graph_that_spans_a_commit_point(tmp_path):
    # Steps alternate between the two optimizers, so kills at consecutive parities reach both.
    check(tmp_path, Job("gan.py"), [Kill(6, ranks=(0,)), Kill(11, ranks=(1,)), Kill(17, ranks=(0,))])
