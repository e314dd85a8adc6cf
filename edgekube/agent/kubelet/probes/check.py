"""Run exec, HTTP, TCP and gRPC probes, like the kubelet's prober."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from urllib.parse import urljoin, urlsplit

from edgekube.agent.kubelet.common.pod_spec import port_number
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerRuntimeError, RuntimeUnavailable, SessionManager
from edgekube.lib.aio import abort
from edgekube.lib.net.client_errors import describe_client_error
from edgekube.lib.net.hosts import url_host
from edgekube.lib.net.http1 import ClientConnection, HttpError
from edgekube.lib.net.tls import unverified_context
from edgekube.lib.tasks import time_limit

OUTPUT_LIMIT = 10 * 1024
REDIRECT_STATUSES = frozenset((301, 302, 303, 307, 308))
MAX_REDIRECTS = 10
"""The maximum number of redirects that an HTTP probe follows."""
USER_AGENT = "kube-probe/1.37"
NOT_TLS_REASONS = frozenset({"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"})
"""The errors of OpenSSL's versions for a response that is not TLS."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeResult:
    """The result of one probe. `output` is shown in an event if the probe failed or `warning` is set."""

    success: bool
    output: str = ""
    warning: bool = False
    unknown: bool = False
    """Whether the node was unable to run the probe. Such a result does not count toward any threshold."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeTarget:
    """A running container and the IP address of its pod."""

    container: core_v1.Container
    id: str
    address: str
    """The pod's address. It may be "" for an action that does not connect to it (see `needs_address`)."""


def needs_address(handler: core_v1.Probe | core_v1.LifecycleHandler) -> bool:
    """Return whether a probe or lifecycle hook connects to its pod's IP address."""
    if isinstance(handler, core_v1.Probe) and handler.grpc is not None:
        return True
    return any(action is not None and not action.host for action in (handler.http_get, handler.tcp_socket))


async def check(probe: core_v1.Probe, target: ProbeTarget, sessions: SessionManager) -> ProbeResult:
    """Run a probe once, and fail it if it exceeds its timeout.

    Args:
        target: The container to check and the IP address of its pod.
        sessions: The container runtime's interface for running commands. Only an exec action uses it.
    """
    seconds = float(probe.timeout_seconds or 1)
    try:
        async with time_limit(seconds):
            if probe.grpc is not None:
                return await _grpc(probe.grpc, target)
            return await run_handler(probe, target, sessions)
    except TimeoutError:
        return ProbeResult(success=False, output=_timeout_message(probe, target, seconds))


async def run_handler(
    handler: core_v1.Probe | core_v1.LifecycleHandler, target: ProbeTarget, sessions: SessionManager
) -> ProbeResult:
    """Run the action of a probe or lifecycle hook, without a timeout.

    Args:
        handler: The probe or lifecycle hook. If it has no exec, httpGet or tcpSocket action, it succeeds.
        target: The container on which the action runs and the IP address of its pod.
        sessions: The container runtime's interface for running commands. Only an exec action uses it.
    """
    if handler.exec is not None:
        return await run_command(handler.exec.command, target.id, sessions)
    if handler.http_get is not None:
        return await _http(handler.http_get, target)
    if handler.tcp_socket is not None:
        return await _tcp(handler.tcp_socket, target)
    return ProbeResult(success=True)


async def run_command(command: tuple[str, ...], container: str, sessions: SessionManager) -> ProbeResult:
    """Run a command in the container with the given ID. Exit code 0 means success.

    Args:
        command: The program and its arguments.
        container: The container ID.
        sessions: The container runtime's interface for running commands.
    """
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
        return ProbeResult(success=False, output=f"dial tcp {_host_port(host, port)}: {_reason(error)}")
    writer.close()
    return ProbeResult(success=True)


async def _http(action: core_v1.HTTPGetAction, target: ProbeTarget) -> ProbeResult:
    """Run an HTTP probe.

    Redirects to the same host are followed. A redirect to another host counts as success.
    """
    url, _ = _url(action, target)
    for _ in range(MAX_REDIRECTS):
        response = await _get(action, url)
        if isinstance(response, ProbeResult):
            return response
        status, location, body = response
        if not 200 <= status < 400:
            return ProbeResult(success=False, output=f"HTTP probe failed with statuscode: {status}")
        if status not in REDIRECT_STATUSES or not location:
            return ProbeResult(success=True)
        try:
            next_url = urljoin(url, location)
            other_host = urlsplit(next_url).hostname != urlsplit(url).hostname
        except ValueError as error:
            text = f'Get "{url}": failed to parse Location header {location[:60]!r}: {error}'
            return ProbeResult(success=False, output=text)
        if other_host:
            text = f"Probe terminated redirects, Response body: {body}"
            return ProbeResult(success=True, output=text, warning=True)
        url = next_url
    return ProbeResult(success=False, output=f'Get "{url}": stopped after {MAX_REDIRECTS} redirects')


async def _get(action: core_v1.HTTPGetAction, url: str) -> tuple[int, str, str] | ProbeResult:
    """Send a GET request and return the status, the Location header and the body of a redirect.

    Return a failed ProbeResult if there is no response.
    """
    parts = urlsplit(url)
    try:
        host = parts.hostname or ""
        port = parts.port or (443 if parts.scheme == "https" else 80)
        reader, writer = await asyncio.open_connection(
            host, port, ssl=unverified_context() if parts.scheme == "https" else None
        )
    except (OSError, ValueError, OverflowError) as error:
        return ProbeResult(success=False, output=f'Get "{url}": dial tcp {parts.netloc}: {_reason(error)}')
    connection = ClientConnection(reader, writer)
    path = f"{parts.path or '/'}{'?' if parts.query else ''}{parts.query}"
    try:
        response = await connection.request("GET", path, _headers(action, _host_port(host, port)))
        body = await _read_body_prefix(connection) if response.status in REDIRECT_STATUSES else ""
    except HttpError as error:
        return ProbeResult(success=False, output=f'Get "{url}": malformed HTTP response: {error}')
    except OSError as error:
        return ProbeResult(success=False, output=f'Get "{url}": {error}')
    finally:
        # Closing alone would keep unsent data buffered for as long as the pod does not read it.
        if not writer.is_closing():
            writer.close()
        abort(writer.transport)
    return response.status, response.headers.get("location", ""), body


async def _read_body_prefix(connection: ClientConnection) -> str:
    body = bytearray()
    async for chunk in connection.body():
        body += chunk[: OUTPUT_LIMIT - len(body)]
        if len(body) == OUTPUT_LIMIT:
            break
    return body.decode(errors="replace")


def _url(action: core_v1.HTTPGetAction, target: ProbeTarget) -> tuple[str, str]:
    """Return the URL of an HTTP probe and its path."""
    host = action.host or target.address
    port = port_number(target.container, action.port)
    path = action.path if action.path.startswith("/") else f"/{action.path}"
    return f"{(action.scheme or 'HTTP').lower()}://{_host_port(host, port)}{path}", path


def _host_port(host: str, port: int) -> str:
    """Format a host and port for use in a URL."""
    return f"{url_host(host)}:{port}"


def _headers(action: core_v1.HTTPGetAction, host: str) -> list[tuple[str, str]]:
    """Return the probe's headers, plus the kubelet's default headers that it does not override."""
    custom = [(header.name.title(), header.value) for header in action.http_headers]
    default = {"Host": host, "User-Agent": USER_AGENT, "Accept": "*/*", "Connection": "close"}
    return [*((name, value) for name, value in default.items() if name not in dict(custom)), *custom]


async def _grpc(action: core_v1.GRPCAction, target: ProbeTarget) -> ProbeResult:
    from edgekube.agent.kubelet.probes import grpc  # noqa: PLC0415 - gRPC costs memory, and few pods use it.

    host = target.address
    port = action.port
    try:
        reader, writer = await asyncio.open_connection(host, port)
    except (OSError, UnicodeError, OverflowError) as error:
        return ProbeResult(success=False, output=f"dial tcp {_host_port(host, port)}: {_reason(error)}")
    failure = await grpc.health_failure(
        reader, writer, service=action.service, authority=_host_port(host, port), agent=USER_AGENT
    )
    return ProbeResult(success=failure is None, output=failure or "service healthy")


def _timeout_message(probe: core_v1.Probe, target: ProbeTarget, seconds: float) -> str:
    if probe.exec is not None:
        return f'command timed out: "{" ".join(probe.exec.command)}" timed out after {seconds:g}s'
    if probe.http_get is not None:
        url, _ = _url(probe.http_get, target)
        return f'Get "{url}": context deadline exceeded (Client.Timeout exceeded while awaiting headers)'
    if probe.grpc is not None:
        return f"timeout: health rpc did not complete within {probe.timeout_seconds or 1}s"
    action = probe.tcp_socket
    port = port_number(target.container, action.port) if action else 0
    return f"dial tcp {_host_port((action.host if action else '') or target.address, port)}: i/o timeout"


def _reason(error: Exception) -> str:
    if not isinstance(error, OSError):
        return str(error)
    if isinstance(error, ConnectionRefusedError):
        return "connect: connection refused"
    if isinstance(error, ssl.SSLError):
        if error.reason in NOT_TLS_REASONS:
            return "the port does not use TLS, but the probe's scheme is HTTPS"
        return describe_client_error(error)
    return f"connect: {describe_client_error(error)}"


Checker = Callable[[core_v1.Probe, ProbeTarget], Awaitable[ProbeResult]]
