"""The page's way to the API: which requests it may make, and passing them on as the signed-in user."""

import asyncio
import re
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Self

import aiohttp
from aiohttp import web

from edgekube.client.https import lines_of
from edgekube.client.kubeconfig import ClientConfig
from edgekube.dashboards.web.files import SECURITY_HEADERS
from edgekube.lib.aio import drop

_NAME = r"[a-z0-9][a-z0-9.-]*"
_REQUESTS = r"/apis/certificates\.k8s\.io/v1/certificatesigningrequests"
_QUERY = r"(\?[\w%=&.,+*~-]*)?"
ALLOWED: Mapping[str, str] = {
    "GET": rf"(/apis/edgekube\.io/v1/(boards|interruptions|workloadproblems|boards/{_NAME}/history)|{_REQUESTS}"
    r"|/apis/apps/v1/(deployments|statefulsets|daemonsets)"
    rf"|/api/v1/pods|/api/v1/namespaces/{_NAME}/(events|pods|pods/{_NAME}/log)){_QUERY}",
    "POST": r"/apis/authorization\.k8s\.io/v1/selfsubjectaccessreviews",
    "PUT": rf"{_REQUESTS}/{_NAME}/approval",
}
"""By method. A session is good for nothing else, whatever its user may do: no Secrets, no exec, no proxy."""
BEAT_SECONDS = 3.0
ANSWER_SECONDS = 8.0
UNREACHABLE = (aiohttp.ClientError, OSError)


def is_allowed(method: str, target: str) -> bool:
    """Tell whether the page may make a request; `target` is path and query as they were sent."""
    return method in ALLOWED and re.fullmatch(ALLOWED[method], target, re.ASCII) is not None


class ApiUpstream:
    """Connections to one API server; use with `async with`. Methods take who asks, and raise UNREACHABLE."""

    def __init__(self, config: ClientConfig) -> None:
        tls = config.ssl_context() if config.server.startswith("https") else False
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls, limit=0),
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, connect=ANSWER_SECONDS),
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def forward(
        self, request: web.BaseRequest, user: ClientConfig, *, body: bytes
    ) -> web.StreamResponse:
        """Pass a request on, and its answer back as it comes."""
        coding = "gzip" if "gzip" in request.headers.get("Accept-Encoding", "") else "identity"
        async with self._open(
            user, request.raw_path, method=request.method, body=body, coding=coding
        ) as answer:
            kept = {
                name: answer.headers[name]
                for name in ("Content-Type", "Content-Encoding")
                if name in answer.headers
            }
            response = web.StreamResponse(status=answer.status, headers=SECURITY_HEADERS | kept)
            await response.prepare(request)
            async for piece in answer.content.iter_any():
                await response.write(piece)
        return response

    async def watch(
        self, request: web.BaseRequest, user: ClientConfig, *, targets: Sequence[str]
    ) -> web.StreamResponse:
        """
        Answer with the events of several watches, until the first ends: browsers keep six connections a host.

        A line is `<number of the target> <event>`; an empty one says that the API server has just answered.
        """
        response = web.StreamResponse(headers=SECURITY_HEADERS | {"Content-Type": "application/x-ndjson"})
        await response.prepare(request)

        async def follow(number: int, target: str) -> None:
            async with self._open(user, target) as answer:
                if answer.status != 200:
                    await response.write(b'%d {"type":"ERROR"}\n' % number)
                    return
                async for line in lines_of(answer.content):
                    await response.write(b"%d %b\n" % (number, line))

        async def beat() -> None:
            while True:
                async with asyncio.timeout(ANSWER_SECONDS), self._open(user, "/livez") as answer:
                    answer.raise_for_status()
                    await answer.read()
                await response.write(b"\n")
                await asyncio.sleep(BEAT_SECONDS)

        tasks = [asyncio.create_task(each) for each in (beat(), *map(follow, range(len(targets)), targets))]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await drop(*tasks)
        return response

    def _open(
        self,
        user: ClientConfig,
        target: str,
        *,
        method: str = "GET",
        body: bytes = b"",
        coding: str = "identity",
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        headers = [*user.headers(), ("Content-Type", "application/json"), ("Accept-Encoding", coding)]
        return self._session.request(
            method,
            user.server.rstrip("/") + target,
            data=body or None,
            headers=headers,
            allow_redirects=False,
            server_hostname=user.server_name or None,
        )
