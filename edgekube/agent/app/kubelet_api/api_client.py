"""Sends the few requests of the kubelet port to the API server, with less memory than `client.https`."""

import asyncio
from collections.abc import Mapping
from http import HTTPStatus
from urllib.parse import urlencode, urlsplit

from edgekube.api.edge.reserved_ports import forwarding_seconds
from edgekube.client.errors import Unreachable, error_of
from edgekube.client.kubeconfig import ClientConfig
from edgekube.lib.aio import abort
from edgekube.lib.net.http1 import ClientConnection, HttpError
from edgekube.lib.tasks import time_limit

CONNECT_TIMEOUT_SECONDS = 10.0
REQUEST_TIMEOUT_SECONDS = 60.0
MAX_RESPONSE_BYTES = 32 << 20


class ApiClient:
    """Opens one connection for each request. The server's URL in `config` must contain a port."""

    def __init__(self, config: ClientConfig) -> None:
        self._config = config
        self._url = urlsplit(config.server)
        self._tls = config.ssl_context()

    async def raw(
        self, method: str, path: str, query: Mapping[str, str] | None = None, *, body: bytes = b""
    ) -> bytes:
        """Send a request with an optional JSON body, and return the JSON body of the response.

        Raises:
            StatusError: The server returned an error.
            Unreachable: The server did not respond.
        """
        url = self._url
        headers = [("Host", url.netloc), ("Content-Type", "application/json"), *self._config.headers()]
        target = f"{path}?{urlencode(query)}" if query else path
        try:
            async with time_limit(CONNECT_TIMEOUT_SECONDS + forwarding_seconds(url.port or 0)):
                reader, writer = await asyncio.open_connection(url.hostname, url.port, ssl=self._tls)
            try:
                async with time_limit(REQUEST_TIMEOUT_SECONDS):
                    connection = ClientConnection(reader, writer)
                    response = await connection.request(method, target, headers, body=body)
                    data = await connection.read_body(MAX_RESPONSE_BYTES)
            finally:
                abort(writer.transport)
        except (OSError, HttpError) as error:
            raise Unreachable(f"{self._config.server}: {error!r}") from error
        if response.status >= HTTPStatus.BAD_REQUEST:
            raise error_of(response.status, data)
        return data
