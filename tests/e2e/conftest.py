"""Fixtures for end-to-end tests: shared clusters, and a namespace for each test."""

import base64
import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.connections import Connections
from tests.support.e2e.harness import Cluster, Namespaced, running_cluster
from tests.support.e2e.shared_labs import SharedLabs
from tests.support.helm import helm

__all__ = ["helm"]

CLUSTER_FIXTURES = ("cluster", "policy_lab", "web_lab")
"""The names of fixtures through which a module may run several variants of its cluster."""


def pytest_collection_modifyitems(items):
    """Order the tests so that the pytest-xdist workers finish at about the same time.

    Tests that use the same cluster form a group, which runs on one worker. The longest groups start first.
    """
    groups = {}
    rest = []
    for item in items:
        if Path(__file__).parent in item.path.parents:
            name = group_name(item)
            item.add_marker(pytest.mark.xdist_group(name))
            groups.setdefault(name, []).append(item)
        else:
            rest.append(item)
    ordered = sorted(groups.values(), key=lambda group: (sum(map(is_long, group)), len(group)), reverse=True)
    items[:] = [*itertools.chain(*ordered), *sorted(rest, key=is_long, reverse=True)]


def group_name(item):
    """Return a name for the cluster that a test uses."""
    if uses_shared_cluster(item):
        # Each worker starts its own copy of the shared cluster, so only one worker per folder uses it.
        return f"shared {item.path.parent.name}"
    if "crash_cluster" in item.fixturenames:
        return "crashes"
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    name = item.module.LAB["name"] if hasattr(item.module, "LAB") else item.path.stem
    variants = [each for each in map(parameters.get, CLUSTER_FIXTURES) if each not in {None, "routes"}]
    return " ".join([name, *variants])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item, nextitem):
    """Let a shared lab stop after the last test of its group."""
    if labs := (item.funcargs or {}).get("shared_labs"):
        labs.is_needed_next = nextitem is not None and group_name(nextitem) == group_name(item)


def is_long(item):
    """Return whether a test has the `long` marker."""
    return item.get_closest_marker("long") is not None


def uses_shared_cluster(item):
    """Return whether a test runs in the shared cluster."""
    return "cluster" in item.fixturenames and not hasattr(item.module, "cluster")


@pytest.fixture(scope="module", autouse=True)
def reused_connections():
    """Make `Api` keep its connections open, because the tests poll the API server thousands of times."""
    with contextlib.closing(Connections()) as connections, pytest.MonkeyPatch.context() as patch:
        patch.setattr("edgekube.install.local.up.RestClient", connections.client)
        yield


@pytest.fixture(scope="session")
def shared_labs(tmp_path_factory) -> Iterator[SharedLabs]:
    """Provide the labs that modules share."""
    with contextlib.closing(SharedLabs(tmp_path_factory)) as labs:
        yield labs


@pytest.fixture(scope="session")
def cluster(tmp_path_factory) -> Iterator[Cluster]:
    """Run one cluster for all tests that leave no changes behind."""
    with running_cluster(tmp_path_factory.mktemp("e2e"), name="ek") as running:
        yield running


@pytest.fixture(scope="session")
def crash_cluster(tmp_path_factory) -> Iterator[Cluster]:
    """Run one cluster for the tests that kill or restart it. Each of them leaves its node Ready."""
    with running_cluster(tmp_path_factory.mktemp("victim"), name="ek-victim", has_own_disk=True) as running:
        yield running


@pytest.fixture
def namespace_name(cluster, request) -> Iterator[str]:
    """Create a namespace that is named after the test."""
    name = request.node.name.replace("_", "-").removeprefix("test-")[:50].strip("-")
    yield from cluster.namespace(name)


@pytest.fixture
def k(cluster, namespace_name):
    """Provide kubectl and API requests in the test's namespace."""
    return Namespaced(cluster, namespace_name)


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
