"""Fixtures that serve the API over HTTPS for third-party clients."""

import gc
import warnings

import pytest

from tests.support.served_api import controlled, serving


@pytest.fixture(autouse=True)
def _others_leftovers():
    """Other people's clients leave some of their sockets to the collector: that fails no test of ours."""
    yield
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.collect()


@pytest.fixture
async def cluster(schemas, tmp_path, summaries):
    """The API over HTTPS, without controllers."""
    async with serving(schemas, tmp_path, summaries=summaries.get) as found:
        yield found


@pytest.fixture
async def world(cluster):
    """The same with every controller, the scheduler and one pretended node."""
    async with controlled(cluster) as found:
        yield found
