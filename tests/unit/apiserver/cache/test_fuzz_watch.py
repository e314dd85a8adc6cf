"""Randomized tests of watches with concurrent writers and a limited event history.

A client must receive each event once and in order, or get a 410 status and list again. In the end its state
must match the server's, however often it had to list.
"""

import asyncio
import random
from itertools import pairwise

import msgspec
import pytest

from edgekube.api.schema import Schemas
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.apiserver.cache import WatchCache, watch_caches
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.sqlite import open_store
from edgekube.client.typed import Client

ADMIN = User("admin", ("system:masters", "system:authenticated"))
MAPS = "/api/v1/namespaces/default/configmaps"
SCHEMAS = Schemas.load()


class Api:
    def __init__(self, server):
        self.server = server

    async def send(self, method, path, body=None, *, kind="json", **query):
        data = b"" if body is None else msgspec.json.encode(body)
        headers = {"content-type": f"application/{kind}"}
        return await self.server.handler.answer(
            Request(method=method, path=path, user=ADMIN, query=query, headers=headers, body=data)
        )


class Reflector:
    """A client that lists and watches like the reflector of client-go, and records every event."""

    def __init__(self, api, seed, *, pause_seconds):
        self.api = api
        self.random = random.Random(seed)
        self.pause_seconds = pause_seconds
        self.known = {}
        self.version = 0
        self.listed = 0
        self.log = []

    async def run(self, resume=None):
        """List and watch forever. If `resume` is given, wait for it after the first watch."""
        while True:
            await self.list()
            while await self.watch():
                # Disconnect for a moment. The next watch continues where the last one ended.
                await asyncio.sleep(self.random.choice((0, 0, self.pause_seconds)))
                if resume is not None:
                    await resume.wait()

    async def list(self):
        tree = msgspec.json.decode((await self.api.send("GET", MAPS)).body)
        self.listed += 1
        self.version = int(tree["metadata"]["resourceVersion"])
        self.known = by_name(tree)

    async def watch(self):
        """Process a random number of events. Return False if the client must list again."""
        response = await self.api.send(
            "GET", MAPS, watch="1", resourceVersion=str(self.version), allowWatchBookmarks="true"
        )
        if response.code == 410:
            return False
        assert response.code == 200, response.body
        remaining = self.random.randrange(1, 40)
        try:
            async for batch in response.events:
                for event in batch:
                    tree = msgspec.json.decode(event.raw)
                    if event.type == "ERROR":
                        assert tree["code"] == 410, tree
                        return False
                    self.take(event.type, tree)
                    remaining -= 1
                # Process the whole batch, because delivered events are not requested again.
                if remaining <= 0:
                    return True
        finally:
            await response.events.aclose()
        return True

    def take(self, kind, item):
        version = int(item["metadata"]["resourceVersion"])
        if kind == "BOOKMARK":
            assert version >= self.version
            self.version = version
            return
        name = item["metadata"]["name"]
        assert version > self.version, "an event was duplicated or arrived out of order"
        # The event type must match the known state, which shows that no event was skipped.
        assert (kind == "ADDED") == (name not in self.known), (kind, name)
        self.log.append((version, kind, name))
        self.version = version
        if kind == "DELETED":
            del self.known[name]
        else:
            self.known[name] = item


async def write(api, seed, write_count):
    """Randomly create, update and delete objects that no other writer uses."""
    rng = random.Random(seed)
    existing = set()
    written = []
    for number in range(write_count):
        name = f"w{seed}-{rng.randrange(5)}"
        if name not in existing:
            response = await api.send("POST", MAPS, {"metadata": {"name": name}, "data": {"n": str(number)}})
            kind = "ADDED"
            existing.add(name)
        elif rng.random() < 0.3:
            response = await api.send("DELETE", f"{MAPS}/{name}")
            kind = "DELETED"
            existing.discard(name)
        else:
            change = {"data": {"n": str(number)}}
            response = await api.send("PATCH", f"{MAPS}/{name}", change, kind="merge-patch+json")
            kind = "MODIFIED"
        assert response.code in {200, 201}, response.body
        written.append((kind, name))
        if rng.random() < 0.3:
            await asyncio.sleep(0)
    return written


@pytest.fixture
async def run(monkeypatch):
    """Return a function that starts a server whose caches keep only `window` events of history.

    A small window makes the caches discard events that a slow watcher still needs.
    """
    tasks = []

    async def start(store, *, window):
        class Small(WatchCache):
            def __init__(self, *rest, **more):
                super().__init__(*rest, **{"window": window, **more})

        monkeypatch.setattr(watch_caches, "WatchCache", Small)
        server = ApiServer(store, SCHEMAS, ApiServerConfig())
        tasks.append(asyncio.create_task(server.run()))
        await server.ready.wait()
        await bootstrap(Client(server.local(ADMIN)), BootstrapConfig(address="192.0.2.1"))
        return Api(server)

    yield start
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def by_name(listed):
    """Return the items of a list by name, with the kind and API version that watch events have."""
    return {
        item["metadata"]["name"]: item | {"apiVersion": "v1", "kind": "ConfigMap"} for item in listed["items"]
    }


async def wait_until_converged(watchers, final):
    async with asyncio.timeout(20):
        while any(watcher.known != final for watcher in watchers):
            await asyncio.sleep(0.01)


def stores(tmp_path):
    return {
        "memory": MemoryStore,
        "forgetful memory": lambda: MemoryStore(changes=20),
        "sqlite": lambda: open_store(f"sqlite:///{tmp_path}/db"),
    }


@pytest.mark.parametrize("window", [10, 10_000])
@pytest.mark.parametrize("kind", ["memory", "forgetful memory", "sqlite"])
async def test_list_and_watch_clients_converge_with_concurrent_writers_and_compaction(
    run, tmp_path, kind, window
):
    api = await run(stores(tmp_path)[kind](), window=window)
    watchers = [Reflector(api, seed, pause_seconds=0.02) for seed in range(10)]
    done = asyncio.Event()
    tasks = [asyncio.create_task(each.run(done if each is watchers[0] else None)) for each in watchers]
    written = await asyncio.gather(*(write(api, seed, 60) for seed in range(5)))
    done.set()
    tree = msgspec.json.decode((await api.send("GET", MAPS)).body)
    await wait_until_converged(watchers, by_name(tree))
    failed = [task.exception() for task in tasks if task.done()]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert failed == []
    for watcher in watchers:
        assert all(earlier[0] < later[0] for earlier, later in pairwise(watcher.log))
        assert watcher.log
    if window == 10_000 and kind != "forgetful memory":
        never_relisted = [watcher for watcher in watchers if watcher.listed == 1]
        assert never_relisted == watchers, "no history was discarded, so no client should have listed again"
        for writes in written:
            name = writes[0][1].partition("-")[0] + "-"
            for watcher in never_relisted:
                seen = [
                    (kind, object_name)
                    for _, kind, object_name in watcher.log
                    if object_name.startswith(name)
                ]
                assert seen == writes[len(writes) - len(seen) :]
    if window == 10:
        assert sum(watcher.listed for watcher in watchers) > len(watchers), (
            "no client fell behind the history window"
        )
