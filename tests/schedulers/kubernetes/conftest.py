"""Fixtures: one control plane for each test process, and a namespace for each test."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.schedulers.kubernetes.cluster import Cluster, running_control_plane


@pytest.fixture(scope="package")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, psutil.Process]]:
    folder = tmp_path_factory.mktemp("k8s")
    with running_control_plane(folder) as process:
        yield folder, process


@pytest.fixture
def cluster(control_plane: tuple[Path, psutil.Process]) -> Iterator[Cluster]:
    with contextlib.closing(Cluster(*control_plane)) as cluster:
        yield cluster
