"""A client for an in-process API server, and the users that it authenticates as."""

import asyncio
import contextlib
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import User
from edgekube.apiserver.server import ApiServer

ADMIN = User("admin", ("system:masters", "system:authenticated"))
JOE = User("joe", ("system:authenticated",))


def route_request(body: bytes = b"", user: User = ADMIN) -> Request:
    """Return a request for calling the handler of a route directly."""
    return Request(method="POST", path="/", user=user, body=body)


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
        """Replace the object regardless of its current version, as `kubectl replace` does."""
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
