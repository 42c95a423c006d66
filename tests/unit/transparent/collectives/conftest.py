"""Fixtures for the tests of the collective log."""

import pytest

from tests.unit.transparent.collectives.cluster import Cluster


@pytest.fixture
def make_cluster(tmp_path_factory):
    clusters = []

    def make(shards):
        clusters.append(Cluster(tmp_path_factory.mktemp("store"), shards))
        return clusters[-1]

    yield make
    for cluster in clusters:
        cluster.close()
