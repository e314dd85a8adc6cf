"""Creates stores that already hold the initial objects of a cluster.

The records are cached, because bootstrapping an API server would take most of a test's run time.
"""

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache

from edgekube.api.schema import Schemas
from edgekube.apiserver.base.user import User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.base import Record
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.client.typed import Client
from tests.support.tasks import running

CONTROLLER_MANAGER = User("system:kube-controller-manager", ("system:masters",))


def bootstrapped_store(schemas: Schemas, service_cidr: str, *, address: str = "192.0.2.1") -> MemoryStore:
    """Return a new store with the objects that a server at `address` creates at its first start."""
    return MemoryStore(_records(schemas, service_cidr, address))


@cache
def _records(schemas: Schemas, service_cidr: str, address: str) -> Sequence[Record]:
    # The caller's thread may already run an event loop.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, _first_start(schemas, service_cidr, address)).result()


async def _first_start(schemas: Schemas, service_cidr: str, address: str) -> Sequence[Record]:
    store = MemoryStore()
    server = ApiServer(store, schemas, ApiServerConfig(service_cidr=service_cidr))
    async with running(server.run()):
        await asyncio.wait_for(server.ready.wait(), 10)
        config = BootstrapConfig(address=address, service_cidr=service_cidr.partition(",")[0])
        await bootstrap(Client(server.local(CONTROLLER_MANAGER)), config)
        return (await store.list("")).records
