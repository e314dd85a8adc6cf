"""Fixtures that serve the API over HTTPS for third-party clients."""

import gc
import warnings

import pytest

from tests.support.served_api import controlled, serving

IGNORE_KR8S_WARNINGS = pytest.mark.filterwarnings(
    # kr8s warns about every Kubernetes version that is newer than its own release.
    "ignore:Kubernetes version .* is not supported:UserWarning",
    # kr8s does not close the files in which it stores the credentials.
    "ignore:Implicitly cleaning up <_TemporaryFileWrapper:ResourceWarning",
)


@pytest.fixture(autouse=True)
def _ignore_leaked_client_sockets():
    """Ignore the sockets that third-party clients leave to the garbage collector.

    Without this fixture, their ResourceWarnings would fail a test.
    """
    yield
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.collect()


@pytest.fixture
async def cluster(schemas, tmp_path, summaries):
    """Serve the API over HTTPS, without controllers."""
    async with serving(schemas, tmp_path, summaries=summaries.get) as served:
        yield served


@pytest.fixture
async def controlled_cluster(cluster):
    """Serve the API over HTTPS, with every controller, the scheduler and one simulated node."""
    async with controlled(cluster) as served:
        yield served
