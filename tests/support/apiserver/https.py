"""Serves the API over TLS."""

import asyncio
import contextlib
import socket
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.routes import (
    Audience,
    Route,
)
from edgekube.client.kubeconfig import ClientConfig, render
from edgekube.lib import pki
from tests.support.served_api import listen_context

KUBECTL = Path(sys.executable).parent / "kubectl"


async def echo(request):
    return Response(code=201, body=b"%s|%s" % (request.body, request.user.name.encode()))


class Cluster:
    def __init__(self, url, ca, folder):
        self.url = url
        self.ca = ca
        self.folder = folder

    def access(self, **more):
        return ClientConfig(server=self.url, authority=self.ca.certificate, **more)

    def certificate(self, name, *groups):
        pair = pki.issue(self.ca, pki.Subject(name=name, organizations=groups), datetime.now(UTC))
        return self.access(certificate=pair.certificate, key=pair.key)

    async def kubectl(self, *arguments, stdin="", code=0, seconds=30):
        process = await asyncio.create_subprocess_exec(
            KUBECTL,
            "--kubeconfig",
            self.folder / "config",
            "--cache-dir",
            self.folder / "cache",
            *arguments,
            stdin=-1,
            stdout=-1,
            stderr=-1,
        )
        try:
            async with asyncio.timeout(seconds):
                out, err = await process.communicate(stdin.encode())
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()
        text = (out + err).decode()
        assert process.returncode == code, text
        return text


@pytest.fixture
async def cluster(make_server, start, store, tmp_path):
    ca = pki.new_authority("ca", datetime.now(UTC))
    pair = pki.issue(ca, pki.Subject(name="kube-apiserver", hosts=("127.0.0.1",)), datetime.now(UTC))
    ca.save(tmp_path / "ca.crt", tmp_path / "ca.key")
    pair.save(tmp_path / "server.crt", tmp_path / "server.key")
    context = listen_context(
        str(tmp_path / "server.crt"), str(tmp_path / "server.key"), authority=str(tmp_path / "ca.crt")
    )
    sock = socket.create_server(("127.0.0.1", 0))
    port = sock.getsockname()[1]
    server = make_server(store)
    server.routes.add(Route("POST", "/edgekube/v1/echo", handler=echo, allow=Audience.EVERYONE))
    async with start(server):
        serving = asyncio.create_task(server.serve([sock], context))
        found = Cluster(f"https://127.0.0.1:{port}", ca, tmp_path)
        found.server = server
        (tmp_path / "config").write_text(render(found.access(token="admin-token"), name="test"))
        yield found
        serving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await serving
