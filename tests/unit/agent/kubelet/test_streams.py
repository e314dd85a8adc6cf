"""Test exec, attach, logs and port forwarding over framed streams, with a fake runtime."""

import asyncio
import json

import pytest

from edgekube.protocol.base import RESIZE, STDERR, STDIN, STDOUT, StreamRequest
from tests.support.kubelet.streams import Pipe, serve

pytestmark = pytest.mark.looptime


@pytest.fixture
async def pod(harness, pod_factory):
    """Return a running pod."""
    running_pod = pod_factory()
    harness.start()
    harness.put(running_pod)
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    return running_pod


async def test_configz_endpoint_returns_the_kubelet_configuration(harness, pod):
    pipe = Pipe()
    await serve(harness, pipe, kind="nodeconfig")
    assert json.loads(pipe.of(STDERR))["code"] == 200
    assert (
        json.loads(pipe.of(STDOUT))["kubeletconfig"].items()
        >= {
            "kind": "KubeletConfiguration",
            "maxPods": 110,
            "containerLogMaxSize": "10Mi",
            "imageMinimumGCAge": "2m0s",
        }.items()
    )


async def test_runningpods_lists_only_what_the_runtime_runs(harness, pod, pod_factory):
    spec = {"restartPolicy": "Never", "containers": [{"name": "main", "image": "fake/exit:0"}]}
    harness.put(pod_factory(spec, name="done", uid="uid-done"))
    await harness.until(
        lambda: (
            "uid-done" in harness.reporter.statuses and harness.reporter.last("uid-done").phase == "Succeeded"
        )
    )
    pipe = Pipe()
    await serve(harness, pipe, kind="runningpods")
    (found,) = json.loads(pipe.of(STDOUT))["items"]
    assert found["metadata"] == {"name": "web", "namespace": "default", "uid": "uid-web"}
    assert found["spec"]["containers"] == [{"name": "main", "image": pod.spec.containers[0].image}]


async def test_exec_sends_output_and_success_status(harness, pod):
    pipe = Pipe()
    await serve(harness, pipe, kind="exec", command=("sh", "-c", "echo out; echo err >&2"))
    assert (pipe.of(STDOUT), pipe.of(STDERR)) == (b"out\n", b"err\n")
    assert pipe.status() == {"metadata": {}, "status": "Success"}
    assert pipe.closed.is_set()


async def test_exec_reports_nonzero_exit_code(harness, pod):
    pipe = Pipe()
    await serve(harness, pipe, kind="exec", command=("sh", "-c", "exit 3"))
    status = pipe.status()
    assert (status["status"], status["reason"]) == ("Failure", "NonZeroExitCode")
    assert status["details"]["causes"] == [{"reason": "ExitCode", "message": "3"}]


async def test_exec_forwards_stdin_and_eof(harness, pod):
    pipe = Pipe()
    pipe.inbox.put_nowait((RESIZE, b'{"Width":100,"Height":40}'))
    pipe.inbox.put_nowait((STDIN, b"hello "))
    pipe.inbox.put_nowait((STDIN, b"world"))
    pipe.inbox.put_nowait((STDIN, b""))
    await serve(harness, pipe, kind="exec", command=("cat",), stdin=True)
    assert pipe.of(STDOUT) == b"hello world"
    assert pipe.status()["status"] == "Success"


async def test_exec_can_be_canceled_after_client_disconnects(harness, pod):
    pipe = Pipe()
    task = asyncio.ensure_future(serve(harness, pipe, kind="exec", command=("sleep", "infinity"), stdin=True))
    await asyncio.sleep(1)
    pipe.inbox.put_nowait(None)
    await asyncio.sleep(1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        ({"kind": "exec", "container": "other"}, 400),
        ({"kind": "dance"}, 400),
        ({"kind": "logs", "previous": True}, 400),
    ],
)
async def test_invalid_kubelet_streaming_request_returns_a_failure_status(harness, pod, request_, code):
    pipe = Pipe()
    await serve(harness, pipe, **request_)
    assert (pipe.status()["status"], pipe.status()["code"]) == ("Failure", code)


async def test_logs_of_waiting_container_report_waiting_reason(harness, pod_factory):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "image": "127.0.0.1:1/x"}]}))
    for reason, expected in (
        ("ErrImagePull", "image can't be pulled"),
        ("ImagePullBackOff", "trying and failing to pull image"),
    ):
        await harness.until(
            lambda reason=reason: (
                harness.reporter.statuses
                and harness.reporter.last().container_statuses[0].state.waiting.reason == reason
            )
        )
        pipe = Pipe()
        await serve(harness, pipe, kind="logs")
        assert pipe.status()["message"] == f'container "main" in pod "web" is waiting to start: {expected}'


async def test_exec_with_stale_pod_uid_returns_404(harness, pod):
    pipe = Pipe()
    request = StreamRequest(kind="exec", namespace="default", pod="web", uid="uid-old", command=("true",))
    await harness.kubelet.stream_handler(request, pipe)
    assert pipe.status()["code"] == 404


async def run_script_pod(harness, pod_factory, script, **spec):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "command": ["sh", "-c", script]}], **spec}))
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase != "Pending")


async def test_container_logs_support_the_timestamps_and_tail_options(harness, pod_factory):
    await run_script_pod(harness, pod_factory, "echo one; echo two >&2; sleep infinity")
    pipe = Pipe()
    await serve(harness, pipe, kind="logs")
    assert pipe.of(STDOUT) == b"one\ntwo\n"
    stamped = Pipe()
    await serve(harness, stamped, kind="log", timestamps=True, tail_lines=1)
    assert stamped.of(STDOUT).startswith(b"2023-11-14T22:13:")
    assert stamped.of(STDOUT).endswith(b"Z two\n")


async def test_followed_logs_end_when_container_exits(harness, pod_factory):
    await run_script_pod(
        harness, pod_factory, "echo a; sleep 5; echo b; sleep 5; echo c", restartPolicy="Never"
    )
    pipe = Pipe()
    await serve(harness, pipe, kind="logs", follow=True)
    assert pipe.of(STDOUT) == b"a\nb\nc\n"


async def test_followed_logs_end_when_client_disconnects(harness, pod_factory):
    await run_script_pod(harness, pod_factory, "echo a; sleep infinity")
    pipe = Pipe()
    task = asyncio.ensure_future(serve(harness, pipe, kind="logs", follow=True))
    await asyncio.sleep(2)
    assert not task.done()
    pipe.inbox.put_nowait(None)
    await asyncio.wait_for(task, 2)
    assert pipe.of(STDOUT) == b"a\n"


async def test_previous_logs_come_from_previous_container_attempt(harness, pod_factory):
    await run_script_pod(harness, pod_factory, "echo attempt $N; sleep 3; exit 1")
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1)
    first = harness.folder / "pods/default_web_uid-web/main/0.log"
    text = first.read_bytes()
    first.write_bytes(text.replace(b"attempt", b"first"))
    pipe = Pipe()
    await serve(harness, pipe, kind="logs", previous=True)
    assert pipe.of(STDOUT).startswith(b"first")


async def test_attach_forwards_stdin_and_closes_it_with_stdin_once(harness, pod_factory):
    container = {"name": "main", "command": ["cat"], "stdin": True, "stdinOnce": True}
    harness.start()
    harness.put(pod_factory({"restartPolicy": "Never", "containers": [container]}))
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    pipe = Pipe()
    task = asyncio.ensure_future(serve(harness, pipe, kind="attach", stdin=True))
    await asyncio.sleep(0.5)
    pipe.inbox.put_nowait((STDIN, b"hi\n"))
    await asyncio.sleep(0.5)
    pipe.inbox.put_nowait((STDIN, b""))
    await task
    assert pipe.of(STDOUT) == b"hi\n"
    await harness.until(lambda: harness.reporter.last().phase == "Succeeded")


async def test_container_without_stdin_once_accepts_repeated_attach(harness, pod_factory):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "command": ["cat"], "stdin": True}]}))
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    for word in (b"one\n", b"two\n"):
        pipe = Pipe()
        pipe.inbox.put_nowait((STDIN, word))
        pipe.inbox.put_nowait((STDIN, b""))
        await serve(harness, pipe, kind="attach", stdin=True)
        assert (pipe.of(STDOUT), pipe.status()["status"]) == (word, "Success")
    assert harness.reporter.last().phase == "Running"


async def test_port_forward_reaches_host_network_pod_and_reports_refused_connection(harness, pod_factory):
    async def echo(reader, writer):
        while data := await reader.read(100):
            writer.write(data.upper())
        writer.close()

    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    harness.start()
    harness.put(pod_factory({"hostNetwork": True}))
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    pipe = Pipe()
    pipe.inbox.put_nowait((STDIN, b"hello"))
    pipe.inbox.put_nowait((STDIN, b""))
    task = asyncio.ensure_future(
        harness.kubelet.stream_handler(
            StreamRequest(kind="portforward", namespace="default", pod="web", uid="uid-web", port=port), pipe
        )
    )
    await task
    assert pipe.of(STDOUT) == b"HELLO"
    server.close()
    await server.wait_closed()
    refused = Pipe()
    await serve(harness, refused, kind="portforward", port=port)
    assert "Connection refused" in refused.status()["message"]
