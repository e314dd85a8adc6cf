"""Tests of `serve_stream` with the real kubectl, over WebSocket and over the older SPDY protocol."""

import asyncio
import fcntl
import os
import pty
import re
import struct
import termios

import aiohttp
import pytest

TIMEOUT_SECONDS = 30
SPDY_ENVIRONMENT = {"KUBECTL_REMOTE_COMMAND_WEBSOCKETS": "false", "KUBECTL_PORT_FORWARD_WEBSOCKETS": "false"}


@pytest.fixture(params=["websocket", "SPDY/3.1"], autouse=True)
async def upgrade(request, cluster):
    if request.param != "websocket":
        cluster.environment.update(SPDY_ENVIRONMENT)
    yield
    assert {header.partition(",")[0] for header in cluster.upgrades} <= {request.param}


async def test_kubectl_exec_forwards_stdin_and_its_eof(cluster):
    data = bytes(range(256)) * 8000
    code, out, err = await cluster.kubectl("exec", "-i", "p", "--", "cat", stdin=data)
    assert (code, err) == (0, "")
    assert out == data
    assert cluster.fake_node.requests[0].command == ("cat",)


async def test_kubectl_exec_reports_exit_code_and_stderr_of_a_failing_command(cluster):
    code, out, err = await cluster.kubectl("exec", "p", "--", "fail", "7")
    assert (code, out) == (7, b"")
    assert "sorry" in err
    assert "exit code 7" in err


async def test_kubectl_exec_with_tty_sends_the_terminal_size(cluster):
    master, slave = pty.openpty()
    fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 33, 111, 0, 0))
    process = await cluster.start("exec", "-it", "p", "--", "terminal", stdin=slave, stdout=slave)
    try:
        size = await asyncio.wait_for(cluster.fake_node.sizes.get(), TIMEOUT_SECONDS)
        assert size == (111, 33)
        os.write(master, b"q")
        assert await asyncio.wait_for(process.wait(), TIMEOUT_SECONDS) == 0
        assert cluster.fake_node.requests[0].tty
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()
        os.close(master)
        os.close(slave)


async def test_kubectl_attach_receives_container_output(cluster):
    code, out, _err = await cluster.kubectl("attach", "p")
    assert (code, out) == (0, b"attached\n")


async def test_kubectl_cp_copies_files_to_and_from_a_pod(cluster):
    (cluster.tmp_path / "up").write_bytes(b"u" * (2 << 20))
    code, _out, err = await cluster.kubectl("cp", "up", "p:/data/up")
    assert (code, err) == (0, "")
    assert list(cluster.fake_node.files.values()) == [b"u" * (2 << 20)]
    code, _out, err = await cluster.kubectl("cp", "p:/data/file", "down")
    assert code == 0, err
    assert (cluster.tmp_path / "down").read_bytes() == b"z" * (3 << 20)


async def test_kubectl_logs_passes_options_and_follows_output(cluster):
    code, out, _err = await cluster.kubectl(
        "logs", "p", "--tail=5", "--timestamps", "--since=60s", "--limit-bytes=9"
    )
    assert (code, out) == (0, b"one\ntwo\n")
    request = cluster.fake_node.requests[0]
    assert (request.tail_lines, request.timestamps, request.since_seconds, request.limit_bytes) == (
        5,
        True,
        60,
        9,
    )
    process = await cluster.start("logs", "-f", "p")
    assert await asyncio.wait_for(process.stdout.readline(), TIMEOUT_SECONDS) == b"one\n"
    cluster.fake_node.continue_log.set()
    out, _err = await asyncio.wait_for(process.communicate(), TIMEOUT_SECONDS)
    assert out == b"two\nthree\n"


async def test_kubectl_logs_shows_the_error_from_the_node(cluster):
    code, _out, err = await cluster.kubectl("logs", "-p", "p")
    assert code == 1
    assert 'previous terminated container "main" in pod "p" not found' in err


async def test_log_stream_on_the_node_ends_when_kubectl_is_killed(cluster):
    process = await cluster.start("logs", "-f", "p")
    await asyncio.wait_for(process.stdout.readline(), TIMEOUT_SECONDS)
    assert len(cluster.acceptor) == 1
    process.kill()
    await process.communicate()
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while len(cluster.acceptor):
            await asyncio.sleep(0.02)


async def forward(cluster, port):
    process = await cluster.start("port-forward", "p", f":{port}", "--address=127.0.0.1")
    line = await asyncio.wait_for(process.stdout.readline(), TIMEOUT_SECONDS)
    return process, int(re.search(rb"127\.0\.0\.1:(\d+)", line).group(1))


async def check_echo(port, size, barrier):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    data = os.urandom(size)

    # The echo shows that the connection has reached the node.
    writer.write(data[:1000])
    start = await reader.readexactly(1000)
    await barrier.wait()

    async def send():
        writer.write(data[1000:])
        await writer.drain()
        writer.write_eof()

    async def read():
        return await reader.read()

    _, received = await asyncio.gather(send(), read())
    writer.close()
    assert start + received == data


async def test_kubectl_port_forward_handles_parallel_connections(cluster):
    process, port = await forward(cluster, 80)
    try:
        barrier = asyncio.Barrier(2)
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await asyncio.gather(check_echo(port, 5 << 20, barrier), check_echo(port, 1 << 20, barrier))
        assert cluster.fake_node.max_connections == 2
    finally:
        process.kill()
        await process.communicate()


async def test_kubectl_port_forward_reports_connection_refused(cluster):
    process, port = await forward(cluster, 81)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    assert await asyncio.wait_for(reader.read(), TIMEOUT_SECONDS) == b""
    writer.close()
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while b"connection refused" not in await process.stderr.readline():
            pass
    if process.returncode is None:
        process.kill()
    await process.communicate()


async def test_logs_of_multi_container_pod_need_a_container_name_or_default_annotation(cluster):
    two = [{"name": "one", "image": "x"}, {"name": "two", "image": "x"}]
    cluster.pod = {**cluster.pod, "spec": {"nodeName": "n1", "containers": two}}
    async with aiohttp.ClientSession() as session:
        base = f"{cluster.url}/api/v1/namespaces/default/pods/p/log"
        async with session.get(base) as response:
            assert response.status == 400
            assert (await response.json())["message"] == (
                "a container name must be specified for pod p, choose one of: [one two]"
            )
        async with session.get(f"{base}?container=three") as response:
            assert (response.status, (await response.json())["message"]) == (
                400,
                "container three is not valid for pod p",
            )
        annotations = {"kubectl.kubernetes.io/default-container": "two"}
        cluster.pod = {**cluster.pod, "metadata": {**cluster.pod["metadata"], "annotations": annotations}}
        async with session.get(base) as response:
            assert await response.text() == "one\ntwo\n"
        assert cluster.fake_node.requests[0].container == "two"
