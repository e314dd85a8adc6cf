"""Measures the CPU time of API requests over HTTP, with the client and the server in one process.

The benchmark creates, gets and lists pods, and scrapes /metrics.

  python tests/benchmarks/api_requests.py [pods]
"""

import asyncio
import contextlib
import json
import sys
import time

import uvloop

from edgekube.api.schema import Schemas
from edgekube.apiserver.base.user import User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.client.typed import Client
from edgekube.store.memory import MemoryStore
from tests.support.pods import pod_manifest

PODS = "/api/v1/namespaces/default/pods"
ADMIN = User("admin", ("system:masters", "system:authenticated"))


class Connection:
    """A minimal HTTP client with one keep-alive connection."""

    def __init__(self, reader, writer):
        self.reader = reader
        self.writer = writer

    async def send(self, method, path, body=b""):
        head = (
            f"{method} {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer t\r\nContent-Length: "
            f"{len(body)}\r\n\r\n"
        )
        self.writer.write(head.encode() + body)
        response = (await self.reader.readuntil(b"\r\n\r\n")).lower()
        length = int(response.partition(b"content-length: ")[2].partition(b"\r")[0])
        await self.reader.readexactly(length)
        assert response[9:10] == b"2", response
        return length


def pod(number):
    container = {
        "name": "c",
        "image": "nginx:1.27",
        "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
    }
    labels = {"app": f"a{number % 20}"}
    return json.dumps(
        pod_manifest(f"p{number}", container=container, with_kind=False, labels=labels)
    ).encode()


async def timed(label, requests):
    """Send the requests and print the CPU time per request in microseconds.

    The result is the fastest of five batches, which reduces the influence of other programs on the machine.
    """
    size = max(1, len(requests) // 5)
    best = float("inf")
    for at in range(0, len(requests), size):
        part = requests[at : at + size]
        start = time.process_time()
        for request in part:
            await request()
        best = min(best, (time.process_time() - start) / len(part))
    print(f"{label:<22}{best * 1e6:10.0f} µs of CPU")


async def main(pods):
    config = ApiServerConfig(tokens={"t": ADMIN})
    server = ApiServer(MemoryStore(), Schemas.load(), config)
    task = asyncio.create_task(server.run())
    await server.ready.wait()
    await bootstrap(
        Client(server.local(ADMIN)), BootstrapConfig(address="192.0.2.1", service_cidr="10.43.0.0/16")
    )
    listener = await asyncio.get_running_loop().create_server(server.http.protocols, "127.0.0.1", 0)
    connection = Connection(*await asyncio.open_connection(*listener.sockets[0].getsockname()))
    await connection.send(
        "POST", "/api/v1/namespaces/default/serviceaccounts", b'{"metadata":{"name":"default"}}'
    )
    bodies = [pod(number) for number in range(pods)]
    await timed("create a pod", [lambda body=body: connection.send("POST", PODS, body) for body in bodies])
    paths = [f"{PODS}/p{number}" for number in range(pods)]
    await timed("GET a pod", [lambda path=path: connection.send("GET", path) for path in paths * 2])
    await timed(f"LIST {pods} pods", [lambda: connection.send("GET", PODS)] * 50)
    await timed("LIST by label", [lambda: connection.send("GET", f"{PODS}?labelSelector=app%3Da1")] * 100)
    await timed("GET /metrics", [lambda: connection.send("GET", "/metrics")] * 10)
    connection.writer.close()
    listener.close()
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else 1000))
