"""Test probes in the whole kubelet, their thresholds, and single checks over real sockets."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.probes.check import ProbeTarget, check
from edgekube.agent.kubelet.probes.prober import ProbeKey, Prober, ProbeSpec
from edgekube.agent.kubelet.probes.state import ProbeHistory, ProbeKind, advance
from edgekube.api.types import core_v1
from edgekube.testing.runtime import FakeRuntime

FAST = {"periodSeconds": 5, "failureThreshold": 2, "timeoutSeconds": 1}


class ProbeProgram:
    """A fake program whose exit code the test sets."""

    def __init__(self, code=0):
        self.code = code
        self.calls = []

    async def __call__(self, process, args, channel):
        self.calls.append(asyncio.get_running_loop().time())
        return self.code


def pod_with_probes(pod_factory, program_name="check", **probes):
    container = {"name": "main"}
    for kind, extra in probes.items():
        container[f"{kind}Probe"] = {**FAST, "exec": {"command": [program_name]}, **extra}
    return pod_factory({"containers": [container]})


def ready(harness):
    return bool(harness.reporter.statuses) and harness.reporter.last().container_statuses[0].ready


@pytest.mark.looptime
async def test_container_readiness_follows_readiness_probe_results(harness, pod_factory):
    program = harness.machine.programs["check"] = ProbeProgram(1)
    harness.start()
    harness.put(pod_with_probes(pod_factory, readiness={}))
    await asyncio.sleep(12)
    status = harness.reporter.last()
    assert (status.phase, status.container_statuses[0].ready, status.container_statuses[0].started) == (
        "Running",
        False,
        True,
    )
    assert {c.type: c.reason for c in status.conditions}["Ready"] == "ContainersNotReady"
    program.code = 0
    await harness.until(lambda: ready(harness), seconds=6)
    program.code = 1
    await asyncio.sleep(4)
    assert ready(harness)
    await harness.until(lambda: not ready(harness), seconds=10)
    assert harness.reporter.last().container_statuses[0].restart_count == 0
    event = next(e for e in harness.reporter.events if e.reason == "Unhealthy")
    assert event.message.startswith("Readiness probe failed: ")
    assert event.type == "Warning"


@pytest.mark.looptime
async def test_exception_in_probe_check_counts_as_failure_and_prober_continues():
    async def broken(probe, target):
        raise ValueError("what a container sends")

    prober = Prober(broken, clock=lambda: 0.0)
    results = []
    running = asyncio.ensure_future(prober.run())
    target = ProbeTarget(container=core_v1.Container(name="main"), id="c", address="")
    spec = ProbeSpec(probe=core_v1.Probe(period_seconds=5), target=target, since=0.0)
    prober.set_probes(
        "uid", {ProbeKey("c", ProbeKind.READINESS): spec}, lambda *verdict: results.append(verdict[1])
    )
    await asyncio.sleep(12)
    assert [(answer.success, answer.output) for answer in results] == [(False, "what a container sends")] * 3
    assert not running.done()
    running.cancel()


@pytest.mark.looptime
async def test_probe_runs_after_initial_delay_and_then_every_period(harness, pod_factory):
    program = harness.machine.programs["check"] = ProbeProgram(0)
    harness.start()
    harness.put(pod_with_probes(pod_factory, readiness={"initialDelaySeconds": 7}))
    await asyncio.sleep(20)
    started_at = harness.containers()[0].started_at - harness.now() + asyncio.get_running_loop().time()
    assert [round(at - started_at) for at in program.calls] == [7, 12, 17]


@pytest.mark.looptime
async def test_failed_liveness_probe_restarts_container(harness, pod_factory):
    program = harness.machine.programs["check"] = ProbeProgram(0)
    harness.start()
    harness.put(pod_with_probes(pod_factory, liveness={}))
    await asyncio.sleep(30)
    assert harness.reporter.last().container_statuses[0].restart_count == 0
    program.code = 1
    await harness.until(lambda: "Killing" in harness.reporter.reasons(), seconds=11)
    program.code = 0
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1)
    killing = next(e for e in harness.reporter.events if e.reason == "Killing")
    assert killing.message == "Container main failed liveness probe, will be restarted"
    await asyncio.sleep(600)
    assert harness.reporter.last().container_statuses[0].restart_count == 1


@pytest.mark.looptime
async def test_liveness_probe_stops_while_container_is_being_killed(harness, pod_factory):
    program = harness.machine.programs["check"] = ProbeProgram(1)
    pod = pod_with_probes(pod_factory, liveness={})
    stubborn = msgspec.structs.replace(pod.spec.containers[0], command=("sleep", "infinity"))
    harness.start()
    harness.put(msgspec.structs.replace(pod, spec=msgspec.structs.replace(pod.spec, containers=(stubborn,))))
    await harness.until(lambda: "Killing" in harness.reporter.reasons(), seconds=11)
    call_count = len(program.calls)
    await asyncio.sleep(20)
    assert harness.reporter.last().container_statuses[0].restart_count == 0
    assert len(program.calls) == call_count == 2


@pytest.mark.looptime
async def test_startup_probe_delays_liveness_probe_and_readiness(harness, pod_factory):
    program = harness.machine.programs["check"] = ProbeProgram(1)
    harness.start()
    harness.put(
        pod_with_probes(pod_factory, startup={"failureThreshold": 10}, liveness={"failureThreshold": 1})
    )
    await asyncio.sleep(30)
    status = harness.reporter.last().container_statuses[0]
    assert (status.started, status.ready, status.restart_count) == (False, False, 0)
    program.code = 0
    await harness.until(lambda: ready(harness), seconds=6)
    assert harness.reporter.last().container_statuses[0].started


@pytest.mark.looptime
async def test_failed_startup_probe_restarts_container(harness, pod_factory):
    harness.machine.programs["check"] = ProbeProgram(1)
    harness.start()
    harness.put(pod_with_probes(pod_factory, startup={}))
    await harness.until(
        lambda: harness.reporter.statuses and harness.reporter.last().container_statuses[0].restart_count == 1
    )
    assert "Container main failed startup probe, will be restarted" in [
        e.message for e in harness.reporter.events
    ]


@pytest.mark.looptime
async def test_hanging_exec_probe_times_out(harness, pod_factory):
    async def hang(process, args, channel):
        await asyncio.sleep(1000)

    harness.machine.programs["check"] = hang
    harness.start()
    harness.put(pod_with_probes(pod_factory, readiness={}))
    await asyncio.sleep(8)
    assert 'Readiness probe failed: command timed out: "check" timed out after 1s' in [
        e.message for e in harness.reporter.events
    ]


@pytest.mark.looptime
async def test_ready_pod_stays_ready_across_agent_restart(harness, pod_factory):
    harness.machine.programs["check"] = ProbeProgram(0)
    harness.start()
    harness.put(pod_with_probes(pod_factory, readiness={"initialDelaySeconds": 3}, startup={}))
    await harness.until(lambda: ready(harness))
    harness.kubelet.workers["uid-web"].set_listeners("81/TCP")  # This condition must survive too.
    await asyncio.sleep(5)
    before = harness.reporter.last()
    await harness.stop()
    harness.reporter.statuses.clear()
    harness.start()
    await asyncio.sleep(60)
    assert harness.reporter.statuses == {"uid-web": [before]}


@given(st.lists(st.booleans(), max_size=40), st.integers(1, 4), st.integers(1, 4))
def test_probe_result_changes_only_at_success_or_failure_threshold(
    answers, success_threshold, failure_threshold
):
    probe = core_v1.Probe(success_threshold=success_threshold, failure_threshold=failure_threshold)
    history = ProbeHistory()
    expected = None
    for number, answer in enumerate(answers, 1):
        history = advance(history, probe, success=answer)
        needed = success_threshold if answer else failure_threshold
        if answers[:number][-needed:] == [answer] * needed:
            expected = answer
        assert history.verdict is expected


# The following tests run single checks over real sockets.

CONTAINER = core_v1.Container(name="main", ports=(core_v1.ContainerPort(container_port=1, name="web"),))


@asynccontextmanager
async def listening(answer=b"", requests=None):
    """Serve one connection and yield the port. On exit, wait until the connection has closed."""
    closed = asyncio.Event()

    async def serve(reader, writer):
        with suppress(asyncio.IncompleteReadError):
            request = await reader.readuntil(b"\r\n\r\n")
            if requests is not None:
                requests.append(request)
            writer.write(answer)
            await writer.drain()
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()
        closed.set()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]
        await closed.wait()


def http(port, **extra):
    return core_v1.Probe(http_get=core_v1.HTTPGetAction(port=port, **extra), timeout_seconds=5)


async def run_check(probe, container=CONTAINER):
    return await check(
        probe, ProbeTarget(container=container, id="x", address="127.0.0.1"), FakeRuntime().sessions
    )


@pytest.mark.parametrize(
    ("answer", "success", "output"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n", True, ""),
        (b"HTTP/1.0 302 Found\r\n\r\n", True, ""),
        (b"HTTP/1.1 503 Busy\r\n\r\n", False, "HTTP probe failed with statuscode: 503"),
    ],
)
async def test_http_probe_sends_headers_and_evaluates_status_code(answer, success, output):
    requests = []
    header = core_v1.HTTPHeader(name="x-test", value="1")
    async with listening(answer, requests) as port:
        result = await run_check(http(port, path="/healthz", http_headers=(header,)))
    assert (result.success, result.output) == (success, output)
    lines = requests[0].decode().split("\r\n")
    assert lines[0] == "GET /healthz HTTP/1.1"
    assert {f"Host: 127.0.0.1:{port}", "X-Test: 1", "Connection: close"} <= set(lines)


@pytest.mark.parametrize(
    ("locations", "success", "output"),
    [
        (["/there"], True, ""),
        (["/broken"], False, "HTTP probe failed with statuscode: 500"),
        (["http://elsewhere.invalid/"], True, "Probe terminated redirects, Response body: moved"),
        (["/again"], False, "stopped after 10 redirects"),
        (["http://[/"], False, "failed to parse Location header 'http://[/'"),
    ],
)
async def test_http_probe_follows_up_to_ten_redirects_on_same_host(locations, success, output):
    paths = []

    async def serve(reader, writer):
        request = await reader.readuntil(b"\r\n\r\n")
        paths.append(request.split()[1].decode())
        status = {"/there": "200 OK", "/broken": "500 Oh"}.get(paths[-1], "302 Found")
        location = "/again?x=1" if paths[-1].startswith("/again") else locations[0]
        writer.write(f"HTTP/1.1 {status}\r\nServer: s\r\nLocation: {location}\r\n\r\nmoved".encode())
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        result = await run_check(http(server.sockets[0].getsockname()[1], path="/first"))
    assert result.success is success
    assert output in result.output
    assert result.warning is (locations == ["http://elsewhere.invalid/"])
    assert paths[0] == "/first"
    assert len(paths) == {"/again": 10, "http://elsewhere.invalid/": 1, "http://[/": 1}.get(locations[0], 2)


async def test_http_probe_fails_on_malformed_response():
    async with listening(b"nonsense\r\n") as port:
        result = await run_check(http(port))
    assert not result.success
    assert "malformed HTTP response" in result.output


async def test_tcp_and_http_probes_report_connection_refused():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        tcp = core_v1.Probe(tcp_socket=core_v1.TCPSocketAction(port=port), timeout_seconds=5)
        assert (await run_check(tcp)).output == f"dial tcp 127.0.0.1:{port}: connect: connection refused"
        assert "connection refused" in (await run_check(http(port))).output


async def test_tcp_probe_resolves_named_port():
    probe = core_v1.Probe(tcp_socket=core_v1.TCPSocketAction(port="web"), timeout_seconds=5)
    async with listening() as port:
        ports = (core_v1.ContainerPort(container_port=port, name="web"),)
        assert (await run_check(probe, core_v1.Container(name="main", ports=ports))).success


@pytest.mark.looptime
async def test_runtime_outage_does_not_fail_exec_probes(harness, pod_factory):
    harness.machine.programs["check"] = ProbeProgram(0)
    harness.start()
    harness.put(pod_with_probes(pod_factory, readiness={}, liveness={}))
    await harness.until(lambda: ready(harness))
    harness.machine.down = True
    await asyncio.sleep(30)
    assert ready(harness)
    harness.machine.down = False
    await asyncio.sleep(120)
    assert harness.reporter.last().container_statuses[0].restart_count == 0


@pytest.mark.looptime
async def test_container_with_start_time_in_future_is_still_probed(harness, pod_factory):
    harness.machine.programs["check"] = ProbeProgram(0)
    true_time = harness.machine.now
    harness.machine.now = lambda: true_time() + 400 * 86400
    harness.start()
    harness.put(pod_with_probes(pod_factory, readiness={}))
    await harness.until(lambda: ready(harness))
