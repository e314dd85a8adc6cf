"""Tests of an API server that shares its store with other API servers."""

from functools import partial

from edgekube.apiserver.replication import ReplicationMiddleware
from edgekube.apiserver.store.replicated import ReplicatedStore
from edgekube.apiserver.store.volatile import VolatileKeys
from tests.support.apiserver.api import Api, running

MAPS = "/api/v1/namespaces/default/configmaps"


async def test_stopped_api_server_with_shared_store_returns_503_instead_of_stale_data(
    api, make_server, store, config_map
):
    shared = ReplicatedStore(store, VolatileKeys(prefixes=()))
    middleware = partial(ReplicationMiddleware, store=shared, catch_up=store.revision)
    async with running(make_server(store, middleware=middleware)) as other:
        await Api(other).get(f"{MAPS}/late", code=404)
    await api.post(MAPS, config_map("late"))
    await Api(other).get(f"{MAPS}/late", code=503)
