"""Tests logs, exec and port forwarding with kubectl and each client library.

The streams go over TLS through the API server to a fake node that simulates the pod.
"""

import asyncio
import contextlib
import re

import pytest

from tests.support.client_fixtures import IGNORE_KR8S_WARNINGS
from tests.support.stream_cluster import cluster

__all__ = ["cluster"]

DATA = bytes(range(256)) * 400


async def test_kubectl_logs_exec_and_attach_stream_from_a_pod(cluster):
    assert await cluster.kubectl("logs", "p") == "one\ntwo\n"
    assert await cluster.kubectl("exec", "p", "--", "hello", "there") == "hello there\n"
    assert await cluster.kubectl("exec", "-i", "p", "--", "cat", stdin="abc") == "abc"
    assert "sorry" in await cluster.kubectl("exec", "p", "--", "fail", code=3)
    assert (await cluster.kubectl("attach", "p")).endswith("\nattached\n")


@contextlib.asynccontextmanager
async def running_kubectl(cluster, *arguments):
    """Run a long-lived kubectl command and provide the port that it listens on."""
    process = await asyncio.create_subprocess_exec(
        *cluster.kubectl_command(*arguments), stdout=-1, stderr=asyncio.subprocess.STDOUT
    )
    try:
        async with asyncio.timeout(20):
            line = (await process.stdout.readline()).decode()
        yield int(re.search(r"127\.0\.0\.1:(\d+)", line)[1])
    finally:
        process.terminate()
        await process.communicate()


async def echoed(port, data):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    async with asyncio.timeout(20):
        found = await reader.readexactly(len(data))
    writer.close()
    await writer.wait_closed()
    return found


async def test_kubectl_port_forward_relays_data_to_and_from_a_pod(cluster):
    async with running_kubectl(cluster, "port-forward", "pod/p", ":80") as port:
        assert await echoed(port, DATA) == DATA
        assert await echoed(port, b"again") == b"again"


async def test_kubectl_proxy_forwards_requests_to_the_api_server(cluster):
    async with running_kubectl(cluster, "proxy", "--port=0") as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /api/v1/namespaces/default/pods/p HTTP/1.0\r\nHost: localhost\r\n\r\n")
        async with asyncio.timeout(20):
            response = await reader.read()
        writer.close()
        await writer.wait_closed()
    assert b"200 OK" in response
    assert b'"name":"p"' in response


async def test_python_client_can_read_pod_logs_and_exec(cluster, in_thread):
    kubernetes = pytest.importorskip("kubernetes")
    from kubernetes import stream  # noqa: PLC0415 - must follow importorskip

    api = kubernetes.config.new_client_from_config(str(cluster.config))
    core = kubernetes.client.CoreV1Api(api)

    def scenario():
        assert core.read_namespaced_pod_log("p", "default") == "one\ntwo\n"
        running = stream.stream(
            core.connect_get_namespaced_pod_exec,
            "p",
            "default",
            command=["fail"],
            stderr=True,
            stdout=True,
            stdin=False,
            tty=False,
            _preload_content=False,
        )
        sock = running.sock.sock
        running.run_forever(timeout=20)
        sock.close()  # The client does not close the socket.
        assert (running.read_stderr(), running.returncode) == ("sorry\n", 3)
        api.rest_client.pool_manager.clear()
        api.close()

    await in_thread(scenario)


@IGNORE_KR8S_WARNINGS
async def test_kr8s_can_read_pod_logs_exec_and_forward_ports(cluster):
    kr8s = pytest.importorskip("kr8s")
    from kr8s.asyncio import objects  # noqa: PLC0415 - must follow importorskip

    api = await kr8s.asyncio.api(kubeconfig=str(cluster.config))
    pod = await objects.Pod.get("p", namespace="default", api=api)
    assert [line async for line in pod.logs()] == ["one", "two"]
    response = await pod.exec(["hello", "there"])
    assert (response.stdout, response.returncode) == (b"hello there\n", 0)
    failed = await pod.exec(["fail"], check=False)
    assert (failed.stderr, failed.returncode) == (b"sorry\n", 3)
    async with pod.portforward(80) as port:
        assert await echoed(port, b"hello") == b"hello"
    await api._session.aclose()


async def test_lightkube_can_read_pod_logs_and_exec(cluster, in_thread):
    lightkube = pytest.importorskip("lightkube")
    api = lightkube.Client(lightkube.KubeConfig.from_file(str(cluster.config)))

    def scenario():
        assert [line.rstrip("\n") for line in api.log("p")] == ["one", "two"]
        if hasattr(api, "exec"):
            response = api.exec("p", command=["hello", "there"], stdout=True)
            assert "hello there" in str(response.stdout)
        api._client._client.close()

    await in_thread(scenario)
