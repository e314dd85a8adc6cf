"""Tests of exec and port forwarding over the v4 channel protocol, which the Python client uses."""

import asyncio
import socket
import time

import aiohttp
import pytest
from kubernetes import client, stream


@pytest.fixture
def core(cluster):
    api = client.ApiClient(client.Configuration(host=cluster.url))
    yield client.CoreV1Api(api)
    api.close()


async def test_python_client_exec_receives_stderr_and_exit_code(cluster, core):
    def run():
        socket_ = stream.stream(
            core.connect_get_namespaced_pod_exec,
            "p",
            "default",
            command=["fail", "3"],
            stderr=True,
            stdout=True,
            stdin=False,
            tty=False,
            _preload_content=False,
        )
        raw_socket = socket_.sock.sock
        socket_.run_forever(timeout=20)
        raw_socket.close()  # The client library does not close this socket.
        return socket_.read_stderr(), socket_.returncode

    assert await asyncio.to_thread(run) == ("sorry\n", 3)


async def test_python_client_port_forward_transfers_data_in_both_directions(cluster, core):
    data = bytes(range(256)) * 2000

    def run():
        forward = stream.portforward(core.connect_get_namespaced_pod_portforward, "p", "default", ports="80")
        end: socket.socket = forward.socket(80)
        raw_socket = forward.websocket.sock
        end.setblocking(True)
        received = b""
        for start in range(0, len(data), 10000):
            end.sendall(data[start : start + 10000])
        while len(received) < len(data):
            received += end.recv(65536)
        end.close()
        while forward.connected:
            time.sleep(0.01)
        raw_socket.close()  # The client library does not close this socket.
        return received

    assert await asyncio.to_thread(run) == data


async def test_refused_forwarded_port_reports_an_error_and_other_ports_stay_open(cluster):
    url = f"{cluster.url}/api/v1/namespaces/default/pods/p/portforward?ports=81,80"
    async with aiohttp.ClientSession() as session, session.ws_connect(url) as channels:
        while await channels.receive_bytes() != b"\1connection refused":
            pass
        for _ in range(300):
            await channels.send_bytes(b"\0for nobody")
        await channels.send_bytes(b"\2hello")
        assert await channels.receive_bytes() == b"\2hello"
