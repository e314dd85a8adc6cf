"""Tests opening a connection from inside a real network namespace."""

import subprocess
import sys
import uuid

import pytest

from edgekube.host.network.netns import connect_in

SERVER = """
import socket
s = socket.create_server(("127.0.0.1", 8080))
print("ready", flush=True)
c, _ = s.accept()
c.sendall(c.recv(100).upper())
"""


@pytest.mark.root
async def test_connecting_inside_a_network_namespace_reaches_the_localhost_of_that_namespace():
    name = f"ekn-{uuid.uuid4().hex[:8]}"
    subprocess.run(["ip", "netns", "add", name], check=True)
    try:
        subprocess.run(["ip", "-n", name, "link", "set", "lo", "up"], check=True)
        server = subprocess.Popen(
            ["nsenter", f"--net=/run/netns/{name}", sys.executable, "-c", SERVER], stdout=subprocess.PIPE
        )
        with server:
            assert server.stdout.readline() == b"ready\n"
            reader, writer = await connect_in(f"/run/netns/{name}", "127.0.0.1", 8080)
            writer.write(b"hello")
            assert await reader.readexactly(5) == b"HELLO"
            writer.close()
            await writer.wait_closed()
            with pytest.raises(ConnectionRefusedError):
                await connect_in(f"/run/netns/{name}", "127.0.0.1", 8081)
    finally:
        subprocess.run(["ip", "netns", "del", name], check=True)
