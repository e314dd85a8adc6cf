"""An API server that shares its store with others."""

from edgekube.apiserver.replication import ReplicatedHandler
from edgekube.store.replicated import ReplicatedStore
from edgekube.store.volatile import VolatileKeys

from .conftest import Api, running

MAPS = "/api/v1/namespaces/default/configmaps"


async def test_a_server_that_stops_gives_no_stale_answers(api, make_server, store, config_map):
    shared = ReplicatedStore(store, VolatileKeys(prefixes=()))
    async with running(make_server(store)) as other:
        handler = ReplicatedHandler(other.handler, other.caches, store=shared, catch_up=store.revision)
        other.handler.serve = handler.serve
        await Api(other).get(f"{MAPS}/late", code=404)
    await api.post(MAPS, config_map("late"))
    await Api(other).get(f"{MAPS}/late", code=503)
