"""What the adapter asks a Docker daemon when containers end."""

import asyncio
import json
import tempfile
from pathlib import Path

import pytest

from edgekube.runtime.base import RuntimeUnavailable
from edgekube.runtime.docker import open_runtime


async def test_only_a_killed_container_is_inspected_for_its_cause(tmp_path):
    asked = []
    deaths = "".join(
        json.dumps({"Action": "die", "Actor": {"ID": f"c{code}", "Attributes": {"exitCode": str(code)}}})
        + "\n"
        for code in (0, 1, 137)
    )

    async def daemon(reader, writer):
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
        asked.append(path)
        status, body = ("200 OK", deaths) if "/events" in path else ("404 Not Found", '{"message": "gone"}')
        writer.write(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        writer.close()

    # Not pytest's folder: a unix socket's path has room for 107 characters only.
    with tempfile.TemporaryDirectory() as folder:
        async with await asyncio.start_unix_server(daemon, Path(folder, "docker.sock")):
            runtime = open_runtime(f"docker://{folder}/docker.sock", state=tmp_path)
            with pytest.raises(RuntimeUnavailable, match="ended"):
                _ = [event async for event in runtime.containers.events()]
            await runtime.close()
    assert [path.split("/")[-2] for path in asked if "/containers/" in path] == ["c137"]
