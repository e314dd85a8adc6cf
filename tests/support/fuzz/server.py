"""Runs an API server in its own thread, and provides a plain HTTP client with timeouts for it."""

import asyncio
import contextlib
import http.client
import json
import socket
import threading
from dataclasses import dataclass
from urllib.parse import quote, urlencode

from edgekube.api.schema import Schemas
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.base.user import User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.client.typed import Client
from edgekube.lib import pki

ADMIN = User("admin", ("system:masters", "system:authenticated"))
# The time to read from a watch before closing it.
WATCH_READ_SECONDS = 0.05
HANG_TIMEOUT_SECONDS = 20.0


class Hang(Exception):
    """The server did not respond within HANG_TIMEOUT_SECONDS."""


@dataclass(frozen=True)
class Response:
    code: int
    body: bytes

    @property
    def is_server_error(self):
        """Whether the status is 5xx, except for the 504 that Kubernetes returns for a future revision."""
        return self.code >= 500 and not (self.code == 504 and b"Too large resource version" in self.body)

    def tree(self):
        return json.loads(self.body)


class AdminClient:
    """An HTTP client that sends requests to the server as the administrator."""

    def __init__(self, port):
        self.port = port
        self._connection = None

    def send(self, method, path, body=None, *, query=(), **headers):
        """Send one request, and return the response.

        Args:
            body: Raw bytes, or a value to encode as JSON.
            query: The query parameters as (name, value) pairs.

        Raises:
            Hang: The server did not respond.
        """
        target = quote(path, safe="/%")
        if query:
            target += "?" + urlencode(list(query), errors="surrogatepass")
        data = body if isinstance(body, bytes) else None if body is None else json.dumps(body).encode()
        fields = {"Authorization": "Bearer admin-token", "Content-Type": "application/json"}
        fields |= {name.replace("_", "-"): value for name, value in headers.items()}
        try:
            return self._request(method, target, data, fields)
        except (http.client.RemoteDisconnected, ConnectionResetError, BrokenPipeError):
            # The server may close a keep-alive connection, so send the request once more.
            self.close()
        try:
            return self._request(method, target, data, fields)
        except (http.client.HTTPException, ConnectionError) as error:
            self.close()
            raise Hang(f"{method} {target}: {error!r}") from error

    def connect(self):
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=HANG_TIMEOUT_SECONDS)

    def _request(self, method, target, data, fields):
        if self._connection is None:
            self._connection = self.connect()
        self._connection.request(method, target, data, fields)
        try:
            response = self._connection.getresponse()
        except TimeoutError as error:
            # The connection is unusable after a timeout.
            self.close()
            raise Hang(f"{method} {target}") from error
        if "watch" in target and response.status == 200 and response.chunked:
            return self._read_start_of_watch(response)
        try:
            return Response(response.status, response.read())
        except TimeoutError as error:
            # The connection is unusable after a timeout.
            self.close()
            raise Hang(f"{method} {target}") from error

    def _read_start_of_watch(self, response):
        self._connection.sock.settimeout(WATCH_READ_SECONDS)
        with contextlib.suppress(TimeoutError):
            response.read1(65536)
        response.close()
        self.close()
        return Response(200, b"")

    def close(self):
        if self._connection is not None:
            self._connection.close()
            self._connection = None


@contextlib.contextmanager
def served(store=None, **options):
    """Serve a cluster's API until the block ends. `options` are fields of `ApiServerConfig`."""
    ready = threading.Event()
    state = {}

    def main():
        asyncio.run(_serve(state, ready, options, store=store or MemoryStore()))

    thread = threading.Thread(target=main, daemon=True)
    thread.start()
    assert ready.wait(30)
    client = AdminClient(state["port"])
    try:
        yield client
    finally:
        client.close()
        state["loop"].call_soon_threadsafe(state["stop"].set)
        thread.join(30)


async def _serve(state, ready, options, *, store):
    tokens = ServiceAccountTokenConfig(
        key=pki.new_key(), issuer="https://kubernetes.default.svc", audiences=("api",)
    )
    config = ApiServerConfig(
        tokens={"admin-token": ADMIN}, account_tokens=tokens, service_cidr="10.43.0.0/16", **options
    )
    server = ApiServer(store, Schemas.load(), config)
    sock = socket.create_server(("127.0.0.1", 0))
    stop = asyncio.Event()
    tasks = [asyncio.create_task(server.run()), asyncio.create_task(server.serve([sock], None))]
    await server.ready.wait()
    client = Client(server.local(ADMIN))
    await bootstrap(client, BootstrapConfig(address="127.0.0.1", service_cidr="10.43.0.0/16"))
    state |= {"port": sock.getsockname()[1], "loop": asyncio.get_running_loop(), "stop": stop}
    ready.set()
    await stop.wait()
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    sock.close()
