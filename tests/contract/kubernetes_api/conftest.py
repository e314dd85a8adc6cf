"""Fixtures for repeating the documented steps of Kubernetes' conformance tests over HTTP.

They provide a running API server with all controllers.
"""

import asyncio
import base64
import contextlib
import itertools
import json
import threading
from types import SimpleNamespace

import aiohttp
import pytest

from edgekube.lib import pki
from tests.support import waiting
from tests.support.pods import pod_manifest
from tests.support.served_api import controlled, serving

WAIT = 30.0
NUMBERS = itertools.count(1)


@pytest.fixture(scope="module")
def cluster(schemas, tmp_path_factory):
    """Run one cluster for the tests of a module, in a background thread.

    Tests avoid conflicts by using unique namespaces and names.
    """
    folder = tmp_path_factory.mktemp("conformance")
    ready = threading.Event()
    state = SimpleNamespace()

    async def run():
        state.loop = asyncio.get_running_loop()
        state.stop = asyncio.Event()
        async with serving(schemas, folder) as served, controlled(served) as running:
            # Serve plain HTTP. TLS is tested elsewhere.
            plain = await state.loop.create_server(running.server.http.protocols, "127.0.0.1", 0)
            state.url = "http://127.0.0.1:{1}".format(*plain.sockets[0].getsockname())
            ready.set()
            await state.stop.wait()
            plain.close()

    thread = threading.Thread(target=asyncio.run, args=(run(),), daemon=True)
    thread.start()
    assert ready.wait(WAIT)
    yield state
    state.loop.call_soon_threadsafe(state.stop.set)
    thread.join(WAIT)


class Api:
    """An HTTP client for the API. `base` is the path of the test's own namespace."""

    def __init__(self, session, namespace):
        self.session = session
        self.namespace = namespace
        self.base = f"/api/v1/namespaces/{namespace}"

    def collection_path(self, group_version, plural):
        """Return the path of a collection in the namespace. `group_version` is like `apps/v1` or `v1`."""
        root = f"/apis/{group_version}" if "/" in group_version else f"/api/{group_version}"
        return f"{root}/namespaces/{self.namespace}/{plural}"

    async def send(self, method, path, body=None, **headers):
        data = body if isinstance(body, bytes | str | None) else json.dumps(body)
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        if data is not None:
            named.setdefault("content-type", "application/json")
        async with self.session.request(method, path, data=data, headers=named) as response:
            text = await response.text()
            return response, text

    async def call(self, method, path, body=None, code=None, **headers):
        response, text = await self.send(method, path, body, **headers)
        if code is not None:
            assert response.status == code, f"{method} {path}: {response.status} {text}"
        return json.loads(text)

    async def get(self, path, code=200, **headers):
        return await self.call("GET", path, code=code, **headers)

    async def post(self, path, body, code=201, **headers):
        return await self.call("POST", path, body, code, **headers)

    async def put(self, path, body, code=200, **headers):
        return await self.call("PUT", path, body, code, **headers)

    async def patch(self, path, body, code=200, kind="merge-patch+json", **headers):
        return await self.call("PATCH", path, body, code, content_type=f"application/{kind}", **headers)

    async def delete(self, path, body=None, code=200, **headers):
        return await self.call("DELETE", path, body, code, **headers)

    async def update(self, path, change):
        """Read an object, apply `change` to it and write it back. Retry on a conflict."""
        async with asyncio.timeout(WAIT):
            while True:
                tree = await self.get(path.removesuffix("/status") if path.endswith("/status") else path)
                change(tree)
                response, text = await self.send("PUT", path, tree)
                if response.status != 409:
                    assert response.status == 200, text
                    return json.loads(text)

    async def items(self, path):
        return (await self.get(path))["items"]

    @contextlib.asynccontextmanager
    async def watch(self, path, **query):
        """Start a watch and provide a function that returns the next event as (type, object)."""
        params = {"watch": "true", **{name: str(value) for name, value in query.items()}}
        async with self.session.get(path, params=params) as response:
            assert response.status == 200, await response.text()

            async def next_event():
                async with asyncio.timeout(WAIT):
                    line = await response.content.readline()
                event = json.loads(line)
                return event["type"], event["object"]

            yield next_event

    async def until(self, check):
        """Poll the async function `check` until it returns a true value, and return that value."""
        return await waiting.until(check, seconds=WAIT, interval=0.02)

    async def wait_until_deleted(self, path):
        async def check():
            return (await self.send("GET", path))[0].status == 404

        await self.until(check)

    async def wait_for(self, path, predicate=lambda _tree: True):
        """Wait until the object exists and satisfies `predicate`, and return it."""

        async def check():
            response, text = await self.send("GET", path)
            tree = json.loads(text)
            return tree if response.status == 200 and predicate(tree) else None

        return await self.until(check)


@pytest.fixture
async def api(cluster):
    """Provide an administrator client with a new namespace whose default ServiceAccount exists."""
    headers = {"Authorization": "Bearer admin-token"}
    async with aiohttp.ClientSession(cluster.url, headers=headers) as session:
        client = Api(session, f"e2e-{next(NUMBERS)}")
        await client.post("/api/v1/namespaces", {"metadata": {"name": client.namespace}})
        await client.wait_for(f"{client.base}/serviceaccounts/default")
        yield client
    # Connections with an unfinished watch close in the next event loop iteration.
    await asyncio.sleep(0.01)


@pytest.fixture
def unique():
    """Return a name that no other test uses."""
    return f"u{next(NUMBERS)}"


@pytest.fixture
def pod():
    def make(name, labels=None, **spec):
        container = {"name": "c", "image": "localhost/pause:1"}
        return pod_manifest(name, spec, container=container, with_kind=False, labels=labels or {})

    return make


@pytest.fixture(scope="session")
def signing_request():
    """Return a base64-encoded certificate signing request."""
    return base64.b64encode(pki.request(pki.new_key(), pki.Subject(name="jane"))).decode()
