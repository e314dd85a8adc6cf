"""Fixtures: one cluster for all, a namespace for each test."""

import base64
import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.harness import Cluster, running_cluster
from tests.support.helm import helm

__all__ = ["helm"]

CLUSTERS = ("cluster", "village", "world")
"""Fixtures with which modules have clusters of their own, of several sorts."""


def pytest_collection_modifyitems(items):
    """
    Order the tests so that no process of pytest-xdist ends long after the others.

    Tests that share a cluster of their own run in one process, and before those of the cluster for all:
    these have a namespace each and go to whichever process has time. What takes longest begins first.
    """
    own = {}
    rest = []
    for item in items:
        if Path(__file__).parent in item.path.parents and not shares(item):
            sort = (
                [item.callspec.params.get(name, "") for name in CLUSTERS] if hasattr(item, "callspec") else []
            )
            group = " ".join([item.path.stem, *filter(None, sort)])
            item.add_marker(pytest.mark.xdist_group(group))
            own.setdefault(group, []).append(item)
        else:
            rest.append(item)
    groups = sorted(own.values(), key=lambda group: (sum(map(is_long, group)), len(group)), reverse=True)
    items[:] = [*itertools.chain(*groups), *sorted(rest, key=is_long, reverse=True)]


def is_long(item):
    """Tell whether a test says that it takes long."""
    return item.get_closest_marker("long") is not None


def shares(item):
    """Tell whether a test runs in the cluster for all."""
    return "cluster" in item.fixturenames and not hasattr(item.module, "cluster")


@pytest.fixture(scope="session")
def cluster(tmp_path_factory) -> Iterator[Cluster]:
    """One cluster for all tests that leave it as they found it."""
    with running_cluster(tmp_path_factory.mktemp("e2e"), name="ek") as running:
        yield running


@pytest.fixture
def space(cluster, request) -> Iterator[str]:
    """A namespace of the test's own."""
    name = request.node.name.replace("_", "-").removeprefix("test-")[:50].strip("-")
    yield from cluster.namespace(name)


@pytest.fixture
def k(cluster, space):
    """kubectl in the test's namespace."""
    return lambda *words, **more: cluster.kubectl("-n", space, *words, **more)


@pytest.fixture
def bare(cluster, tmp_path):
    """kubectl arguments that say where the cluster is and not who asks."""
    view = cluster.json("config", "view", "--raw", "--minify")
    place = tmp_path / "ca.crt"
    place.write_bytes(base64.b64decode(view["clusters"][0]["cluster"]["certificate-authority-data"]))
    return (
        "--kubeconfig=/dev/null",
        f"--server={view['clusters'][0]['cluster']['server']}",
        f"--certificate-authority={place}",
    )


@pytest.fixture
def bearing(cluster, space, bare):
    """kubectl in the test's namespace, known by a token alone."""
    return lambda token, *words, **more: cluster.kubectl(
        *bare, f"--token={token}", "-n", space, *words, **more
    )
