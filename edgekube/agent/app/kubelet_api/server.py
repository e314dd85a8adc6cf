"""Serve the kubelet's HTTPS API (`agent --kubelet-port`) for tools that scrape nodes.

The kubelet API provides metrics, statistics, pods and logs. It runs as a separate, unprivileged process, so
that clients cannot slow down the agent. Exec, attach and port-forward are available only through the API
server.

Clients authenticate with a bearer token or a client certificate, and the API server authorizes them (see
"Kubelet authentication/authorization" in the Kubernetes documentation). The serving certificate is
self-signed, as a kubelet's is by default.

The process runs for as long as a node is scraped, so it imports neither aiohttp nor the types of the API.
"""

import asyncio
import hashlib
import logging
import resource
import socket
import ssl
import subprocess
import sys
import time
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import msgspec

from edgekube.agent.app.kubelet_api.api_client import ApiClient
from edgekube.agent.app.kubelet_api.connections import Request, Response, StreamedResponse, serve_connections
from edgekube.api.errors import Forbidden, NotFound, StatusError, TooManyRequests, Unauthorized
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.authn.certificates import certified_user
from edgekube.apiserver.base.user import User
from edgekube.apiserver.kubelet import node_streams, reports
from edgekube.apiserver.serving.connection_limits import ConnectionLimits
from edgekube.client.errors import Unreachable
from edgekube.client.kubeconfig import ClientConfig
from edgekube.config import membership
from edgekube.config.paths import AgentPaths
from edgekube.lib.aio import race
from edgekube.lib.metrics import MetricFamily, exposition
from edgekube.lib.net.hosts import url_host
from edgekube.lib.net.tls import verifying_context
from edgekube.lib.process.helper_users import KUBELET_API_USER
from edgekube.lib.rate_limit import SourceBuckets, SourceRateLimit, TokenBucket
from edgekube.protocol.pipe import PipeTransport
from edgekube.protocol.streams import NodeStreamGateway
from edgekube.protocol.topics import Topics

log = logging.getLogger(__name__)

SUBRESOURCES = {
    "stats": ("stats",),
    "metrics": ("metrics",),
    "logs": ("log",),
    "pods": ("pods", "proxy"),
    "runningpods": ("pods", "proxy"),
    "healthz": ("healthz", "proxy"),
    "configz": ("configz", "proxy"),
}
"""Maps the first path segment to subresources of `nodes`.

A client needs `get` on one of them. Any other path requires `proxy`.
"""
CLIENT_CA_PATH = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication"
REVIEW_CACHE_SECONDS = 30.0
"""The time for which the result of a TokenReview or SubjectAccessReview is cached."""
MAX_CACHED_REVIEWS = 256
"""The maximum number of cached review results."""
RETRY_SECONDS = 2.0
MAX_OPEN_FILES = 256
MAX_UNAUTHENTICATED_CONNECTIONS = 32
IDLE_SECONDS = 600.0
"""The time without an authorized request after which the process exits.

Each new process starts with fresh limits on unknown tokens, so a short time would weaken those limits.
"""


class KubeletApi:
    """Handles kubelet API requests for one node.

    Args:
        api: A connection to the API server that is authenticated as the node.
        node: The name of the node.
        open_stream: Opens a stream to the node's agent.
    """

    def __init__(self, api: ApiClient, node: str, *, open_stream: reports.OpenStream) -> None:
        self._api = api
        self._node = node
        self._open_stream = open_stream
        self._used_at = time.monotonic()
        self._reviews: dict[bytes, tuple[float, Any]] = {}
        self.limits = ConnectionLimits(MAX_UNAUTHENTICATED_CONNECTIONS)
        self._review_slots = asyncio.Semaphore(2)
        # Limit unknown tokens, because each one causes an API request and an audit log entry in this node's
        # name.
        self._new_tokens = SourceRateLimit(each=TokenBucket(1 / 15, 20), total=TokenBucket(1 / 10, 100))
        # A token that was valid at its last review has its own limit, so that unknown tokens cannot lock it
        # out. It needs a limit because a client can disconnect before a review shows that it was revoked.
        self._known_tokens = SourceBuckets(TokenBucket(1 / 10, 20), max_sources=MAX_CACHED_REVIEWS)

    async def serve(self, request: Request) -> Response | StreamedResponse:
        """Authenticate, authorize and handle one request to the kubelet API."""
        path = request.target.partition("?")[0].strip("/")
        try:
            user = await self._user(request)
            await self._authorize(user, path.partition("/")[0])
            self.limits.authenticated(request.transport, User(user["user"]))
            self._used_at = time.monotonic()
            if request.method != "GET":
                return Response(status=405, body=b"Method Not Allowed")
            if (page := path.partition("/")[0]) in node_streams.STREAMS:
                return await self._stream(request.target, page)
            content_type, body = await self._page(path)
        except StatusError as error:
            return Response(status=error.code, body=error.message.encode())
        except Unreachable as error:
            log.debug("%s", error)
            return Response(status=503, body=b"cannot serve this request: the API server is unreachable")
        return Response(body=body, content_type=content_type)

    async def wait_until_idle(self) -> None:
        """Wait until no request has been authorized for IDLE_SECONDS."""
        while (remaining := self._used_at + IDLE_SECONDS - time.monotonic()) > 0:  # noqa: ASYNC110 - a deadline
            await asyncio.sleep(remaining)

    async def _stream(self, target: str, page: str) -> StreamedResponse:
        stream = await self._open_stream(self._node, node_streams.stream_request(target, page))
        try:
            status, headers = await node_streams.receive_head(stream)
        except BaseException:
            await stream.close()
            raise
        return StreamedResponse(status=status, headers=headers, stream=stream)

    async def _page(self, path: str) -> tuple[str, bytes]:
        if path == "healthz":
            return "text/plain", b"ok"
        if path == "pods":
            selector = {"fieldSelector": f"spec.nodeName={self._node}"}
            return "application/json", await self._api.raw("GET", "/api/v1/pods", selector)
        if path not in reports.PAGES:
            raise NotFound("404 page not found")
        return reports.render(path, await reports.request_report(self._open_stream, self._node, page=path))

    async def _user(self, request: Request) -> dict[str, Any]:
        """Authenticate the client, and return its identity as SubjectAccessReview fields."""
        user = certified_user(Credentials(certificate=request.certificate))
        # Do not accept node certificates, because only the API server knows whether one is revoked.
        if user is not None and not user.name.startswith("system:node:"):
            return {"user": user.name, "groups": user.groups}
        scheme, _, token = request.authorization.partition(" ")
        if scheme.lower() == "bearer" and token and token.isascii():
            status = await self._review(
                "authentication", "TokenReview", {"token": token}, source=request.address
            )
            if status.get("authenticated"):
                return {"user" if key == "username" else key: value for key, value in status["user"].items()}
        raise Unauthorized("Unauthorized")

    async def _authorize(self, user: dict[str, Any], first_segment: str) -> None:
        subresources = SUBRESOURCES.get(first_segment, ("proxy",))
        for subresource in subresources:
            attributes = {
                "verb": "get",
                "version": "v1",
                "resource": "nodes",
                "subresource": subresource,
                "name": self._node,
            }
            if (
                await self._review(
                    "authorization", "SubjectAccessReview", {**user, "resourceAttributes": attributes}
                )
            ).get("allowed"):
                return
        raise Forbidden(
            f"Forbidden (user={user['user']}, verb=get, resource=nodes, "
            f"subresource(s)=[{' '.join(subresources)}])"
        )

    async def _review(self, group: str, kind: str, spec: object, *, source: str | None = None) -> Any:
        """Send a TokenReview or SubjectAccessReview and return its status.

        A review is cached only if it authenticates the token or allows the request, so that unauthenticated
        clients cannot push valid entries out of the cache.
        """
        body = msgspec.json.encode({"apiVersion": f"{group}.k8s.io/v1", "kind": kind, "spec": spec})
        key = hashlib.sha256(body).digest()
        until, status = self._reviews.get(key, (0.0, None))
        if time.monotonic() < until:
            return status
        if source and not self._may_review_token(key, source):
            raise TooManyRequests("too many requests with unknown bearer tokens. Try again later")
        async with self._review_slots:
            answer = await self._api.raw("POST", f"/apis/{group}.k8s.io/v1/{kind.lower()}s", body=body)
        status = msgspec.json.decode(answer)["status"]
        if status.get("authenticated") or status.get("allowed"):
            if len(self._reviews) >= MAX_CACHED_REVIEWS:
                self._reviews.clear()
            self._reviews[key] = (time.monotonic() + REVIEW_CACHE_SECONDS, status)
        else:
            self._reviews.pop(key, None)
        return status

    def _may_review_token(self, key: bytes, source: str) -> bool:
        now = time.monotonic()
        if key in self._reviews and self._known_tokens.take(key, now):
            return True
        return self._new_tokens.take(source, now)


class PassedConnections(socket.socket):
    """A Unix socket that receives the connections that the agent has accepted. It works like a listener."""

    def accept(self) -> tuple[socket.socket, Any]:
        """Return the next connection and the address of its client.

        Raises:
            BlockingIOError: No connection is waiting.
            ConnectionAbortedError: The client has already disconnected, or no file descriptor was free.
        """
        _, files, _, _ = socket.recv_fds(self, 1, 1)
        if not files:
            raise ConnectionAbortedError
        connection = socket.socket(fileno=files[0])
        try:
            return connection, connection.getpeername()
        except OSError as error:
            connection.close()
            raise ConnectionAbortedError from error


async def _client_authorities(client: ApiClient) -> str:
    """Wait until the API server provides the CAs that verify client certificates, and return them as PEM."""
    while True:
        try:
            return str(msgspec.json.decode(await client.raw("GET", CLIENT_CA_PATH))["data"]["client-ca-file"])
        except (StatusError, Unreachable) as error:
            log.debug("waiting for the API server: %s", error)
            await asyncio.sleep(RETRY_SECONDS)


async def wait_for_retired_authority(client: ApiClient, trusted: str) -> None:
    """Wait until a CA rotation stops accepting one of the PEM client CAs in `trusted`.

    A single CA needs no polling. The node's certificate is replaced before that CA is retired, or at the same
    time, and that restarts this process.
    """
    if trusted.count(ssl.PEM_HEADER) == 1:
        await asyncio.Event().wait()
    while await _client_authorities(client) == trusted:  # noqa: ASYNC110 - a node may not watch this ConfigMap
        await asyncio.sleep(REVIEW_CACHE_SECONDS)


def _tls(trusted: str, node: str, *, folder: Path) -> ssl.SSLContext:
    """Return a TLS context that accepts client certificates of the CAs `trusted`.

    A new serving certificate is written to `folder`.
    """
    files = (folder / "kubelet.crt", folder / "kubelet.key")
    program = (sys.executable, "-m", "edgekube.agent.app.kubelet_api.certificate")
    subprocess.run((*program, node, *files), check=True)  # noqa: S603 - runs edgekube's own module
    context = verifying_context(ssl.Purpose.CLIENT_AUTH, cadata=trusted)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.load_cert_chain(*files)
    return context


async def serve(paths: AgentPaths, run_dir: Path, *, connections: int, agent: int) -> None:
    """Serve the kubelet API until it is idle, a client CA is retired, or the agent exits.

    Args:
        paths: The paths of the agent's files.
        run_dir: The directory to which the serving certificate is written.
        connections: The file descriptor of the socket on which the agent passes connections.
        agent: The file descriptor of the socket that carries streams to the agent.
    """
    member = membership.load(paths.membership)
    node = member.node_name
    # The `kubernetes` Service has the first address of the Service CIDR, and DNS has the tenth.
    address = ip_address(member.facts.cluster_dns) - 9
    access = ClientConfig(
        f"https://{url_host(str(address))}:443",
        paths.api_authority.read_bytes(),
        certificate=paths.api_certificate.read_bytes(),
        key=paths.key.read_bytes(),
    )
    pipe = PipeTransport(*await asyncio.open_connection(sock=socket.socket(fileno=agent)))
    gateway = NodeStreamGateway(pipe, Topics(node))
    api = ApiClient(access)
    handler = KubeletApi(api, node, open_stream=gateway.open)

    async def listen() -> None:
        trusted = await _client_authorities(api)
        context = _tls(trusted, node, folder=run_dir)
        # Load all of prometheus-client now, because the new user may be unable to read it.
        exposition([MetricFamily("unused", "gauge", "", (), ())])
        KUBELET_API_USER.become()
        listener = PassedConnections(fileno=connections)
        await race(
            serve_connections(listener, handler.serve, limits=handler.limits, context=context),
            wait_for_retired_authority(api, trusted),
        )

    # The API server may refuse the certificate from the start, if the node has missed a CA rotation.
    await race(listen(), handler.wait_until_idle(), gateway.run(), pipe.run())


def main() -> None:
    """Run the kubelet API with the command-line arguments DATA-DIR RUN-DIR CONNECTIONS-FD AGENT-FD."""
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname).1s kubelet-api: %(message)s")
    # Unauthenticated clients must not be able to fill the SD card with logs or take memory from pods.
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)
    resource.setrlimit(resource.RLIMIT_NOFILE, (MAX_OPEN_FILES, MAX_OPEN_FILES))
    data, run_dir, connections, agent = sys.argv[1:]
    asyncio.run(serve(AgentPaths(Path(data)), Path(run_dir), connections=int(connections), agent=int(agent)))


if __name__ == "__main__":
    main()
