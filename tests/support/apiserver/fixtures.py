"""Fixtures that run an API server on an in-memory store and call it in the same process."""

import contextlib
import subprocess
from typing import Any

import pytest

from edgekube.api.schema import Schemas
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.base import Store
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.lib import pki
from tests.support.apiserver.api import ADMIN, JOE, Api, running
from tests.support.apiserver.bootstrapped_store import bootstrapped_store
from tests.support.pods import pod_manifest


@pytest.fixture(scope="session")
def signing_key() -> bytes:
    return pki.new_key()


@pytest.fixture
def server_config() -> dict[str, Any]:
    """Return extra fields for ApiServerConfig. A test can parametrize this fixture."""
    return {}


@pytest.fixture
def make_server(schemas: Schemas, signing_key: bytes, server_config: dict[str, Any]) -> Any:
    """Return a factory for API servers that accept the tokens "admin-token" and "joe-token"."""

    def make(
        store: Store | None = None,
        *,
        auditor: Any = None,
        front_proxy: Any = None,
        service_cidr: str = "10.43.0.0/24",
        **options: Any,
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
        return ApiServer(store or MemoryStore(), schemas, config, **options)

    return make


@pytest.fixture
def store(schemas: Any) -> Store:
    """Return the store in which the `api` fixture keeps its objects."""
    return bootstrapped_store(schemas, "10.43.0.0/24")


@pytest.fixture
async def api(make_server: Any, store: Store) -> Any:
    async with running(make_server(store)) as server:
        yield Api(server)


@pytest.fixture
def start() -> Any:
    """Return a context manager that runs another server inside a test.

    Use it as `async with start(make_server(store)) as api`.
    """

    @contextlib.asynccontextmanager
    async def begin(server: ApiServer) -> Any:
        async with running(server):
            yield Api(server)

    return begin


@pytest.fixture
def pod() -> Any:
    def make(name: str, **spec: Any) -> dict[str, Any]:
        return pod_manifest(
            name, spec, container={"name": "c", "image": "localhost/x:1"}, labels={"app": name}
        )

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
    """Create the default ServiceAccount, which a controller creates in a real cluster."""
    body = {"metadata": {"name": "default"}}
    return await api.post("/api/v1/namespaces/default/serviceaccounts", body)


@pytest.fixture
def lan_address(namespace) -> str:
    """Return a local IP address that is not loopback, in the test's own network namespace."""
    address = "192.0.2.10"
    for arguments in (("link", "set", "lo", "up"), ("address", "add", f"{address}/32", "dev", "lo")):
        subprocess.run(("ip", *arguments), check=True)
    return address
