"""Test the requests that the Docker backend sends to a fake daemon when containers exit."""

import asyncio
import json
import tempfile
from pathlib import Path

import pytest

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.host.runtime.docker import open_runtime


async def test_docker_backend_inspects_an_exited_container_only_if_its_exit_code_is_137(tmp_path):
    requested_paths = []
    exit_events = "".join(
        json.dumps({"Action": "die", "Actor": {"ID": f"c{code}", "Attributes": {"exitCode": str(code)}}})
        + "\n"
        for code in (0, 1, 137)
    )

    async def daemon(reader, writer):
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
        requested_paths.append(path)
        status, body = (
            ("200 OK", exit_events) if "/events" in path else ("404 Not Found", '{"message": "gone"}')
        )
        writer.write(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        writer.close()

    # pytest's temporary directory may be too long, because a Unix socket path is limited to 107 characters.
    with tempfile.TemporaryDirectory() as folder:
        async with await asyncio.start_unix_server(daemon, Path(folder, "docker.sock")):
            runtime = open_runtime(f"docker://{folder}/docker.sock", state=tmp_path)
            with pytest.raises(RuntimeUnavailable, match="ended"):
                _ = [event async for event in runtime.containers.events()]
            await runtime.close()
    assert [path.split("/")[-2] for path in requested_paths if "/containers/" in path] == ["c137"]
