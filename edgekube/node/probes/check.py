"""Probe handlers: exec, HTTP, TCP and gRPC (kubelet's prober)."""

import asyncio
import os
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol
from urllib.parse import urljoin, urlsplit

from edgekube.api.types import core_v1
from edgekube.lib.aio import abort
from edgekube.lib.net.hosts import url_host
from edgekube.lib.net.http1 import ClientConnection, HttpError
from edgekube.node.common.pod_spec import port_number
from edgekube.runtime.base import ContainerRuntimeError, RuntimeUnavailable, SessionManager

OUTPUT_LIMIT = 10 * 1024
REDIRECT = frozenset((301, 302, 303, 307, 308))
REDIRECTIONS = 10
"""Followed at most."""
USER_AGENT = "kube-probe/1.37"


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeResult:
    """Result of a probe; `output` is for events, of a success only if it is a `warning`."""

    success: bool
    output: str = ""
    warning: bool = False
    unknown: bool = False
    """The node could not ask: that says nothing of the container, and counts towards no threshold."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeTarget:
    """A running container, and the address its pod listens on."""

    container: core_v1.Container
    id: str
    address: str


class Handler(Protocol):
    """The part that probes and lifecycle hooks share."""

    @property
    def exec(self) -> core_v1.ExecAction | None:
        """Run a command."""
        ...

    @property
    def http_get(self) -> core_v1.HTTPGetAction | None:
        """Ask an HTTP server."""
        ...

    @property
    def tcp_socket(self) -> core_v1.TCPSocketAction | None:
        """Connect."""
        ...


async def check(probe: core_v1.Probe, target: ProbeTarget, sessions: SessionManager) -> ProbeResult:
    """Ask once, within the probe's timeout."""
    seconds = float(probe.timeout_seconds or 1)
    try:
        async with asyncio.timeout(seconds):
            if probe.grpc is not None:
                return await _grpc(probe.grpc, target)
            return await ask(probe, target, sessions)
    except TimeoutError:
        return ProbeResult(success=False, output=_late(probe, target, seconds))


async def ask(handler: Handler, target: ProbeTarget, sessions: SessionManager) -> ProbeResult:
    """Run a handler's one action, without a limit in time."""
    if handler.exec is not None:
        return await run_command(handler.exec.command, target.id, sessions)
    if handler.http_get is not None:
        return await _http(handler.http_get, target)
    if handler.tcp_socket is not None:
        return await _tcp(handler.tcp_socket, target)
    return ProbeResult(success=True)


async def run_command(command: tuple[str, ...], container: str, sessions: SessionManager) -> ProbeResult:
    """Exec and judge the exit code."""
    try:
        result = await sessions.exec_sync(container, command)
    except RuntimeUnavailable as error:
        return ProbeResult(success=False, output=str(error), unknown=True)
    except ContainerRuntimeError as error:
        return ProbeResult(success=False, output=str(error))
    code = result.exit_code
    text = result.output.decode(errors="replace")
    return ProbeResult(
        success=code == 0,
        output=text if code == 0 or text else f"command {' '.join(command)} exited with {code}",
    )


async def _tcp(action: core_v1.TCPSocketAction, target: ProbeTarget) -> ProbeResult:
    host = action.host or target.address
    port = port_number(target.container, action.port)
    try:
        _, writer = await asyncio.open_connection(host, port)
    except (OSError, UnicodeError, OverflowError) as error:
        return ProbeResult(success=False, output=f"dial tcp {_at(host, port)}: {_reason(error)}")
    writer.close()
    return ProbeResult(success=True)


async def _http(action: core_v1.HTTPGetAction, target: ProbeTarget) -> ProbeResult:
    """Ask; a redirection is followed on the same host, and elsewhere it is an answer as good as any."""
    url, _ = _url(action, target)
    for _ in range(REDIRECTIONS):
        found = await _get(action, url)
        if isinstance(found, ProbeResult):
            return found
        status, location, body = found
        if not 200 <= status < 400:
            return ProbeResult(success=False, output=f"HTTP probe failed with statuscode: {status}")
        if status not in REDIRECT or not location:
            return ProbeResult(success=True)
        try:
            after = urljoin(url, location)
            elsewhere = urlsplit(after).hostname != urlsplit(url).hostname
        except ValueError as error:
            text = f'Get "{url}": failed to parse Location header {location[:60]!r}: {error}'
            return ProbeResult(success=False, output=text)
        if elsewhere:
            text = f"Probe terminated redirects, Response body: {body}"
            return ProbeResult(success=True, output=text, warning=True)
        url = after
    return ProbeResult(success=False, output=f'Get "{url}": stopped after {REDIRECTIONS} redirects')


async def _get(action: core_v1.HTTPGetAction, url: str) -> tuple[int, str, str] | ProbeResult:
    """Return the status, and of a redirection where to and its body; an Answer when there is no response."""
    parts = urlsplit(url)
    try:
        host = parts.hostname or ""
        port = parts.port or (443 if parts.scheme == "https" else 80)
        reader, writer = await asyncio.open_connection(
            host, port, ssl=_tls() if parts.scheme == "https" else None
        )
    except (OSError, ValueError, OverflowError) as error:
        return ProbeResult(success=False, output=f'Get "{url}": dial tcp {parts.netloc}: {_reason(error)}')
    connection = ClientConnection(reader, writer)
    path = f"{parts.path or '/'}{'?' if parts.query else ''}{parts.query}"
    try:
        response = await connection.request("GET", path, _headers(action, _at(host, port)))
        body = await _beginning(connection) if response.status in REDIRECT else ""
    except HttpError as error:
        return ProbeResult(success=False, output=f'Get "{url}": malformed HTTP response: {error}')
    except OSError as error:
        return ProbeResult(success=False, output=f'Get "{url}": {error}')
    finally:
        # To close alone would keep what the pod does not read, for as long as it likes.
        if not writer.is_closing():
            writer.close()
        abort(writer.transport)
    return response.status, response.headers.get("location", ""), body


async def _beginning(connection: ClientConnection) -> str:
    body = bytearray()
    async for piece in connection.body():
        body += piece[: OUTPUT_LIMIT - len(body)]
        if len(body) == OUTPUT_LIMIT:
            break
    return body.decode(errors="replace")


def _url(action: core_v1.HTTPGetAction, target: ProbeTarget) -> tuple[str, str]:
    """Return the URL, and the path in it."""
    host = action.host or target.address
    port = port_number(target.container, action.port)
    path = action.path if action.path.startswith("/") else f"/{action.path}"
    return f"{(action.scheme or 'HTTP').lower()}://{_at(host, port)}{path}", path


def _at(host: str, port: int) -> str:
    """Return host and port as URLs have them."""
    return f"{url_host(host)}:{port}"


def _headers(action: core_v1.HTTPGetAction, host: str) -> list[tuple[str, str]]:
    """Return the probe's own headers, and the kubelet's where it has none of that name."""
    own = [(header.name.title(), header.value) for header in action.http_headers]
    default = {"Host": host, "User-Agent": USER_AGENT, "Accept": "*/*", "Connection": "close"}
    return [*((name, value) for name, value in default.items() if name not in dict(own)), *own]


def _tls() -> ssl.SSLContext:
    """Probes take any certificate, as the kubelet's do."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def _grpc(action: core_v1.GRPCAction, target: ProbeTarget) -> ProbeResult:
    from edgekube.node.probes import grpc  # noqa: PLC0415 - gRPC costs memory, and few pods use it.

    host = target.address
    port = action.port
    try:
        reader, writer = await asyncio.open_connection(host, port)
    except (OSError, UnicodeError, OverflowError) as error:
        return ProbeResult(success=False, output=f"dial tcp {_at(host, port)}: {_reason(error)}")
    failure = await grpc.health_failure(
        reader, writer, service=action.service, authority=_at(host, port), agent=USER_AGENT
    )
    return ProbeResult(success=failure is None, output=failure or "service healthy")


def _late(probe: core_v1.Probe, target: ProbeTarget, seconds: float) -> str:
    if probe.exec is not None:
        return f'command timed out: "{" ".join(probe.exec.command)}" timed out after {seconds:g}s'
    if probe.http_get is not None:
        url, _ = _url(probe.http_get, target)
        return f'Get "{url}": context deadline exceeded (Client.Timeout exceeded while awaiting headers)'
    if probe.grpc is not None:
        return f"timeout: health rpc did not complete within {probe.timeout_seconds or 1}s"
    action = probe.tcp_socket
    port = port_number(target.container, action.port) if action else 0
    return f"dial tcp {_at((action.host if action else '') or target.address, port)}: i/o timeout"


def _reason(error: Exception) -> str:
    if not isinstance(error, OSError):
        return str(error)
    if isinstance(error, ConnectionRefusedError):
        return "connect: connection refused"
    return f"connect: {os.strerror(error.errno) if error.errno else error}"


Checker = Callable[[core_v1.Probe, ProbeTarget], Awaitable[ProbeResult]]
