"""Forward an allowed set of API requests from the web page, as the signed-in user."""

import asyncio
import re
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Self

import aiohttp
import msgspec
from aiohttp import web
from multidict import CIMultiDict

from edgekube.client.errors import error_of
from edgekube.client.kubeconfig import ClientConfig
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.tasks import time_limit
from edgekube.server.dashboards.web.actions import ApiRequest
from edgekube.server.dashboards.web.files import SECURITY_HEADERS

_NAME = r"[a-z0-9][a-z0-9.-]*"
_SCOPE = rf"(/namespaces/{_NAME})?"
_REQUESTS = r"/apis/certificates\.k8s\.io/v1/certificatesigningrequests"
_QUERY = r"(\?[\w%=&.,+*~-]*)?"
ALLOWED: Mapping[str, str] = {
    "GET": rf"(/apis/edgekube\.io/v1/(boards|interruptions|boards/{_NAME}/history)"
    rf"|/apis/edgekube\.io/v1{_SCOPE}/(problems|stagedrollouts|volumesummaries)"
    rf"|{_REQUESTS}"
    rf"|/apis/apps/v1{_SCOPE}/(deployments|statefulsets|daemonsets)"
    rf"|/apis/networking\.k8s\.io/v1{_SCOPE}/ingresses"
    rf"|/api/v1{_SCOPE}/(pods|services|persistentvolumeclaims)"
    rf"|/api/v1/namespaces/{_NAME}/(events|pods/{_NAME}/log)){_QUERY}",
    "POST": r"/apis/authorization\.k8s\.io/v1/selfsubjectaccessreviews",
}
"""The patterns of the allowed request targets, by HTTP method.

Apart from those in `actions`, a session cannot make any other request, regardless of its user's permissions.
This excludes Secrets, exec and proxy.
"""
HEARTBEAT_SECONDS = 3.0
RESPONSE_TIMEOUT_SECONDS = 8.0
UNREACHABLE = (aiohttp.ClientError, OSError)


def is_allowed(method: str, target: str) -> bool:
    """Return whether the web page may send this request to the API server.

    `target` is the raw path and query string of the request.
    """
    return method in ALLOWED and re.fullmatch(ALLOWED[method], target, re.ASCII) is not None


class ApiUpstream:
    """A connection pool to one API server. Use it with `async with`.

    Its methods raise one of the `UNREACHABLE` exceptions if the server cannot be reached.
    """

    def __init__(self, config: ClientConfig) -> None:
        tls = config.ssl_context() if config.server.startswith("https") else False
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls, limit=0),
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, connect=RESPONSE_TIMEOUT_SECONDS),
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def forward(
        self, request: web.BaseRequest, user: ClientConfig, *, body: bytes
    ) -> web.StreamResponse:
        """Forward a request to the API server and stream the response back.

        Args:
            request: The browser's request.
            user: The credentials of the signed-in user.
            body: The request body, which the caller has already read.
        """
        coding = "gzip" if "gzip" in request.headers.get("Accept-Encoding", "") else "identity"
        async with self._open(
            request, user, target=request.raw_path, method=request.method, body=body, coding=coding
        ) as api_response:
            content_headers = {
                name: api_response.headers[name]
                for name in ("Content-Type", "Content-Encoding")
                if name in api_response.headers
            }
            response = web.StreamResponse(
                status=api_response.status, headers=SECURITY_HEADERS | content_headers
            )
            await response.prepare(request)
            async for chunk in api_response.content.iter_any():
                await response.write(chunk)
        return response

    async def send(
        self, request: web.BaseRequest, user: ClientConfig, api_request: ApiRequest
    ) -> dict[str, Any]:
        """Send a request of an action as the signed-in user, and return the object in the response.

        Args:
            request: The browser's request, which the audit log records as the source.
            user: The credentials of the signed-in user.
            api_request: The request to send.

        Raises:
            StatusError: The API server refused the request.
        """
        body = msgspec.json.encode(api_request.body) if api_request.body else b""
        async with self._open(
            request, user, target=api_request.path, method=api_request.method, body=body
        ) as api_response:
            content = await api_response.read()
        if not 200 <= api_response.status < 300:
            raise error_of(api_response.status, content)
        return decode_json(content, dict[str, Any])

    async def watch(
        self, request: web.BaseRequest, user: ClientConfig, *, targets: Sequence[str]
    ) -> web.StreamResponse:
        """Multiplex several watches into one response, until the first of them ends.

        Browsers open at most six connections per host, so the watches must share one. Each line is `<target
        index> <event>`. An empty line is a heartbeat that confirms that the API server responds.

        Args:
            request: The browser's request.
            user: The credentials of the signed-in user.
            targets: The path and query of each watch.
        """
        response = web.StreamResponse(headers=SECURITY_HEADERS | {"Content-Type": "application/x-ndjson"})
        await response.prepare(request)
        writing = asyncio.Lock()

        async def follow(number: int, target: str) -> None:
            async with self._open(request, user, target=target) as api_response:
                if api_response.status != 200:
                    async with writing:
                        await response.write(b'%d {"type":"ERROR"}\n' % number)
                    return
                while chunk := await api_response.content.readany():
                    async with writing:
                        await _copy_lines(chunk, api_response.content, response, prefix=b"%d " % number)

        async def beat() -> None:
            while True:
                async with (
                    time_limit(RESPONSE_TIMEOUT_SECONDS),
                    self._open(request, user, target="/livez") as api_response,
                ):
                    api_response.raise_for_status()
                    await api_response.read()
                async with writing:
                    await response.write(b"\n")
                await asyncio.sleep(HEARTBEAT_SECONDS)

        tasks = [asyncio.create_task(each) for each in (beat(), *map(follow, range(len(targets)), targets))]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(*tasks)
        return response

    def _open(
        self,
        request: web.BaseRequest,
        user: ClientConfig,
        *,
        target: str,
        method: str = "GET",
        body: bytes = b"",
        coding: str = "identity",
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        headers = CIMultiDict(user.headers())
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers.update({"Content-Type": content_type, "Accept-Encoding": coding})
        # The audit log records the browser as the source of the request.
        headers["X-Forwarded-For"] = request.remote or ""
        if (agent := request.headers.get("User-Agent")) and agent.isprintable():
            headers["User-Agent"] = agent
        return self._session.request(
            method,
            user.server.rstrip("/") + target,
            data=body or None,
            headers=headers,
            allow_redirects=False,
            server_hostname=user.server_name or None,
        )


async def _copy_lines(
    chunk: bytes, rest: aiohttp.StreamReader, response: web.StreamResponse, *, prefix: bytes
) -> None:
    """Write chunks until one ends with a newline, and start each non-empty line with `prefix`.

    A line is never collected in memory, because an event can have several megabytes.
    """
    is_line_start = True
    while chunk:
        first, *others = chunk.split(b"\n")
        lines = [prefix + first if first and is_line_start else first]
        lines += [line and prefix + line for line in others]
        await response.write(b"\n".join(lines))
        if chunk.endswith(b"\n"):
            return
        is_line_start = False
        chunk = await rest.readany()
    await response.write(b"\n")
