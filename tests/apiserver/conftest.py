"""An API server on a memory store, called in process."""

import asyncio
import contextlib
import subprocess
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from edgekube.api.schema import Schemas
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import User
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.lib import pki
from edgekube.store.base import Store
from edgekube.store.memory import MemoryStore

from .extension import extended, wardle  # noqa: F401 - fixtures
from .judge import judge  # noqa: F401 - a fixture

ADMIN = User("admin", ("system:masters", "system:authenticated"))
JOE = User("joe", ("system:authenticated",))


@dataclass
class Api:
    server: ApiServer

    async def send(
        self, method: str, path: str, body: Any = None, *, user: User = ADMIN, **headers: str
    ) -> Response:
        path, _, text = path.partition("?")
        query = dict(part.partition("=")[::2] for part in text.split("&") if part)
        data = body if isinstance(body, bytes) else b"" if body is None else msgspec.json.encode(body)
        names = {name.replace("_", "-"): value for name, value in headers.items()}
        return await self.server.handler.answer(
            Request(method=method, path=path, user=user, query=query, headers=names, body=data)
        )

    async def call(
        self, method: str, path: str, body: Any = None, *, code: int | None = None, **more: Any
    ) -> Any:
        response = await self.send(method, path, body, **more)
        tree = msgspec.json.decode(response.body)
        if code is not None:
            assert response.code == code, tree
        return tree

    async def get(self, path: str, code: int = 200, **more: Any) -> Any:
        return await self.call("GET", path, code=code, **more)

    async def post(self, path: str, body: Any, code: int = 201, **more: Any) -> Any:
        return await self.call("POST", path, body, code=code, **more)

    async def put(self, path: str, body: Any, code: int = 200, **more: Any) -> Any:
        return await self.call("PUT", path, body, code=code, **more)

    async def replace(self, path: str, body: Any, code: int = 200) -> Any:
        """PUT over whatever is there, as `kubectl replace` does."""
        version = (await self.get(path))["metadata"]["resourceVersion"]
        return await self.put(
            path, {**body, "metadata": {**body["metadata"], "resourceVersion": version}}, code
        )

    async def patch(
        self, path: str, body: Any, code: int = 200, kind: str = "merge-patch+json", **more: Any
    ) -> Any:
        return await self.call("PATCH", path, body, code=code, content_type=f"application/{kind}", **more)

    async def delete(self, path: str, body: Any = None, code: int = 200, **more: Any) -> Any:
        return await self.call("DELETE", path, body, code=code, **more)

    async def watch(self, path: str, **more: Any) -> Any:
        response = await self.send("GET", path, **more)
        assert response.code == 200, response.body
        assert response.events is not None
        return response.events


@contextlib.asynccontextmanager
async def running(server: ApiServer) -> Any:
    task = asyncio.create_task(server.run())
    try:
        await server.ready.wait()
        yield server
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


@pytest.fixture(scope="session")
def signing_key() -> bytes:
    return pki.new_key()


@pytest.fixture
def server_config() -> dict[str, Any]:
    """More fields of ApiServerConfig; a test may parametrize them."""
    return {}


@pytest.fixture
def make_server(schemas: Schemas, signing_key: bytes, server_config: dict[str, Any]) -> Any:
    def make(
        store: Store | None = None,
        *,
        auditor: Any = None,
        front_proxy: Any = None,
        service_cidr: str = "10.43.0.0/24",
        **more: Any,
    ) -> ApiServer:
        tokens = ServiceAccountTokenConfig(
            key=signing_key, issuer="https://kubernetes.default.svc", audiences=("api",)
        )
        config = ApiServerConfig(
            tokens={"admin-token": ADMIN, "joe-token": JOE},
            account_tokens=tokens,
            service_cidr=service_cidr,
            auditor=auditor,
            front_proxy=front_proxy,
            **server_config,
        )
        return ApiServer(store or MemoryStore(), schemas, config, **more)

    return make


@pytest.fixture
def store(started_store: Any) -> Store:
    """What `api` keeps its objects in."""
    return started_store("10.43.0.0/24")


@pytest.fixture
async def api(make_server: Any, store: Store) -> Any:
    async with running(make_server(store)) as server:
        yield Api(server)


@pytest.fixture
def start() -> Any:
    """Run another server inside a test: `async with start(make_server(store)) as api`."""

    @contextlib.asynccontextmanager
    async def begin(server: ApiServer) -> Any:
        async with running(server):
            yield Api(server)

    return begin


@pytest.fixture
def pod() -> Any:
    def make(name: str, **spec: Any) -> dict[str, Any]:
        return {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "labels": {"app": name}},
            "spec": {"containers": [{"name": "c", "image": "localhost/x:1"}], **spec},
        }

    return make


@pytest.fixture
def config_map() -> Any:
    def make(name: str, **data: str) -> dict[str, Any]:
        return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}

    return make


@pytest.fixture
def deployment() -> Any:
    def make(name: str, **spec: Any) -> dict[str, Any]:
        labels = {"app": name}
        template = {
            "metadata": {"labels": labels},
            "spec": {"containers": [{"name": "c", "image": "localhost/x:1"}]},
        }
        return {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": name},
            "spec": {"selector": {"matchLabels": labels}, "template": template, **spec},
        }

    return make


@pytest.fixture
async def account(api: Api) -> Any:
    """The default ServiceAccount, which a controller would make."""
    body = {"metadata": {"name": "default"}}
    return await api.post("/api/v1/namespaces/default/serviceaccounts", body)


@pytest.fixture
def lan_address(namespace) -> str:
    """An address of this machine that is not loopback, in a network namespace of the test's own."""
    address = "192.0.2.10"
    for words in (("link", "set", "lo", "up"), ("address", "add", f"{address}/32", "dev", "lo")):
        subprocess.run(("ip", *words), check=True)
    return address
