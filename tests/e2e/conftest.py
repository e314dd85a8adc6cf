"""Fixtures for end-to-end tests: one shared cluster, and a namespace for each test."""

import base64
import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.harness import Cluster, running_cluster
from tests.support.helm import helm

__all__ = ["helm"]

CLUSTER_FIXTURES = ("cluster", "policy_lab", "web_lab")
"""The names of fixtures through which a module may run several variants of its own cluster."""


def pytest_collection_modifyitems(items):
    """Order the tests so that the pytest-xdist workers finish at about the same time.

    Tests that use a module's own cluster run on one worker, and they run first. Tests that use the shared
    cluster have a namespace each, so any free worker can run them. The longest tests start first.
    """
    own = {}
    rest = []
    for item in items:
        if Path(__file__).parent in item.path.parents and not uses_shared_cluster(item):
            variants = (
                [item.callspec.params.get(name, "") for name in CLUSTER_FIXTURES]
                if hasattr(item, "callspec")
                else []
            )
            group = " ".join([item.path.stem, *filter(None, variants)])
            item.add_marker(pytest.mark.xdist_group(group))
            own.setdefault(group, []).append(item)
        else:
            rest.append(item)
    groups = sorted(own.values(), key=lambda group: (sum(map(is_long, group)), len(group)), reverse=True)
    items[:] = [*itertools.chain(*groups), *sorted(rest, key=is_long, reverse=True)]


def is_long(item):
    """Return whether a test has the `long` marker."""
    return item.get_closest_marker("long") is not None


def uses_shared_cluster(item):
    """Return whether a test runs in the shared cluster."""
    return "cluster" in item.fixturenames and not hasattr(item.module, "cluster")


@pytest.fixture(scope="session")
def cluster(tmp_path_factory) -> Iterator[Cluster]:
    """Run one cluster for all tests that leave no changes behind."""
    with running_cluster(tmp_path_factory.mktemp("e2e"), name="ek") as running:
        yield running


@pytest.fixture
def namespace_name(cluster, request) -> Iterator[str]:
    """Create a namespace that is named after the test."""
    name = request.node.name.replace("_", "-").removeprefix("test-")[:50].strip("-")
    yield from cluster.namespace(name)


@pytest.fixture
def k(cluster, namespace_name):
    """Provide a function that runs kubectl in the test's namespace."""
    return lambda *words, **more: cluster.kubectl("-n", namespace_name, *words, **more)


@pytest.fixture
def anonymous_flags(cluster, tmp_path):
    """Provide kubectl flags that select the cluster but contain no credentials."""
    view = cluster.json("config", "view", "--raw", "--minify")
    ca_file = tmp_path / "ca.crt"
    ca_file.write_bytes(base64.b64decode(view["clusters"][0]["cluster"]["certificate-authority-data"]))
    return (
        "--kubeconfig=/dev/null",
        f"--server={view['clusters'][0]['cluster']['server']}",
        f"--certificate-authority={ca_file}",
    )


@pytest.fixture
def kubectl_with_token(cluster, namespace_name, anonymous_flags):
    """Provide a function that runs kubectl in the test's namespace with only a bearer token."""
    return lambda token, *words, **more: cluster.kubectl(
        *anonymous_flags, f"--token={token}", "-n", namespace_name, *words, **more
    )
