"""Finds the backend servers whose requests fail, from the proxy's own counters.

A counter shows neither the cause of a failure nor its end, because no further request may arrive. A server
with failures therefore gets test requests until it responds. HAProxy's health checks are not used, because
they would send requests to healthy apps, and would stop the traffic to an app that rejects them.
"""

import asyncio
import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from edgekube.lib.aio import abort
from edgekube.lib.net.tls import unverified_context
from edgekube.lib.problems import Problem
from edgekube.lib.tasks import TaskGroup, time_limit
from edgekube.server.ingress.plan import RoutingTable

BACKEND_FAILING = "BackendFailing"
PROBE_SECONDS = 5.0
MAX_PROBES = 32
"""The number of servers that are tested in one round. The others follow in the next rounds."""
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
"""The start of an HTTP/2 connection, with an empty SETTINGS frame (RFC 9113, section 3.4)."""


class Server(NamedTuple):
    """One `address:port` of a backend."""

    backend: str
    address: str


class Counters(NamedTuple):
    """The numbers of a server's requests since the proxy's last reload."""

    succeeded: int = 0
    failed: int = 0


class BackendHealth:
    """Keeps the servers whose last requests have failed."""

    def __init__(self) -> None:
        self._counters: Mapping[Server, Counters] = {}
        self._suspects: dict[Server, str] = {}
        """The cause of each failure, or "" before the first test. The next server to test comes first."""

    def observe(self, counters: Mapping[Server, Counters]) -> None:
        """Compare the proxy's counters with the previous ones."""
        for server, now in counters.items():
            before = self._counters.get(server, Counters())
            if now.succeeded not in {0, before.succeeded}:
                self._suspects.pop(server, None)
            elif now.failed not in {0, before.failed}:
                self._suspects.setdefault(server, "")
        self._counters = counters

    async def probe(self, table: RoutingTable) -> None:
        """Test the servers that have failed, and forget those that respond or are no longer used."""
        async with TaskGroup() as group:
            tasks = {
                each: group.create_task(_failure(each, table)) for each in list(self._suspects)[:MAX_PROBES]
            }
        for server, task in tasks.items():
            self._suspects.pop(server, None)
            if cause := task.result():
                self._suspects[server] = cause

    def problems(self, table: RoutingTable) -> Iterator[Problem]:
        """Yield a problem for each failing backend of each Ingress."""
        failing = {server.backend: server for server in sorted(self._suspects) if self._suspects[server]}
        for backend, server in failing.items():
            for subject, service in table.users.get(backend, {}).items():
                message = f"The endpoint {server.address} of Service {service} {self._suspects[server]}."
                yield Problem(subject=subject, reason=BACKEND_FAILING, message=message)


async def _failure(server: Server, table: RoutingTable) -> str:
    """Return why the proxy cannot use a server, as the end of a sentence, or else ""."""
    if server.address not in table.backends.get(server.backend, ()):
        return ""
    protocol = table.settings[server.backend].protocol or "HTTP"
    sites = (each for each in table.virtual_hosts if any(r.backend == server.backend for r in each.routes))
    host = next((each.host.replace("*", "www") for each in sites if each.host), "localhost")
    try:
        status = await _request(server, protocol, host=host)
    except OSError as error:
        return f"accepts no connection ({os.strerror(error.errno) if error.errno else 'timeout'})"
    # Many TLS servers reject a plain request with the status 400.
    if not status or (status, protocol) == (b"400", "HTTP"):
        other = "HTTPS" if protocol == "HTTP" else "HTTP"
        with suppress(OSError):
            if await _request(server, other, host=host):
                return f"uses {other}, but the ingress connects with {protocol}"
    return "" if status else f"does not respond to {protocol} requests"


async def _request(server: Server, protocol: str, *, host: str) -> bytes:
    """Return the status of a test request, or b"" if there is none. Raise OSError if connecting fails."""
    address, _, port = server.address.rpartition(":")
    is_http2 = protocol.startswith("GRPC")
    async with time_limit(PROBE_SECONDS):
        reader, writer = await asyncio.open_connection(address.strip("[]"), int(port))
    transport = writer.transport
    try:
        async with time_limit(PROBE_SECONDS):
            if protocol.endswith("S"):
                await writer.start_tls(_tls_context("h2" if is_http2 else "http/1.1"), server_hostname=host)
            request = f"HEAD / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode()
            writer.write(HTTP2_PREFACE if is_http2 else request)
            start = await reader.readexactly(len("HTTP/1.1 200"))
    except (OSError, EOFError, UnicodeError):  # TLS rejects a host with an overlong label.
        return b""
    finally:
        writer.close()
        abort(transport)
    if is_http2:
        return b"200" if start.startswith(b"\4", 3) else b""
    return start[-3:] if start.startswith(b"HTTP/") else b""


def _tls_context(protocol: str) -> ssl.SSLContext:
    """Return a context that accepts any certificate, as the proxy does."""
    context = unverified_context()
    context.set_alpn_protocols([protocol])
    return context
