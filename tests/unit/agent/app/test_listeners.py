"""Tests the report of a pod's listening sockets."""

import asyncio
import os
import socket
import struct
import zlib
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from edgekube.agent.app.listeners import (
    AcceptQueue,
    _examine,
    read_listeners,
    read_queues,
    report_closed_ports,
)
from edgekube.api.edge.listeners import Listener
from edgekube.api.types import core_v1, meta_v1
from tests.support.served_api import tasks_of


def test_loopback_sockets_are_marked_and_connections_are_skipped(tmp_path):
    tables = {
        "tcp": ["00000000:0050 0:0 0A", "0100007F:0051 0:0 0A", "02002A0A:0052 1:1 01"],
        "tcp6": [f"{'0' * 32}:0053 0:0 0A", f"{'0' * 24}01000000:0054 0:0 0A"],
        "udp": ["7F002A0A:0035 0:0 07"],
        "udp6": [f"{'0' * 16}FFFF00000100007F:0036 0:0 07"],
    }
    for name, rows in tables.items():
        (tmp_path / name).write_text("header\n" + "".join(f" 0: {row} rest\n" for row in rows))
    found = " ".join(map(str, sorted(read_listeners(tmp_path))))
    assert found == "53/UDP 127.0.0.1:54/UDP 80/TCP 127.0.0.1:81/TCP 83/TCP 127.0.0.1:84/TCP"
    assert {each.port for each in read_listeners(tmp_path, ipv4=False)} == {54, 83, 84}


@pytest.mark.looptime
async def test_closed_port_is_reported_after_the_startup_time_and_until_it_opens(monkeypatch):
    sockets = []
    monkeypatch.setattr(
        "edgekube.agent.app.listeners.read_listeners", lambda _folder, ipv4=True: sockets if ipv4 else ()
    )
    reports = [None]
    worker = SimpleNamespace(
        pod=core_v1.Pod(
            metadata=meta_v1.ObjectMeta(labels={"app": "web"}), spec=core_v1.PodSpec(containers=())
        ),
        state=SimpleNamespace(attachment=None, listeners=None),
        pids=[os.getpid()],
        ready=True,
        set_listeners=reports.append,
    )
    spec = core_v1.ServiceSpec(selector={"app": "web"}, ports=(core_v1.ServicePort(port=80),))
    services = [core_v1.Service(spec=spec)]
    async with tasks_of(report_closed_ports({"uid": worker}, services)):
        await asyncio.sleep(65)
        assert set(reports) == {None}
        await asyncio.sleep(20)
        assert reports[-1] == ""
        for port, expected in ((8080, "8080/TCP"), (80, None)):
            sockets.append(Listener(port, "TCP"))
            await asyncio.sleep(40)
            assert reports[-1] == expected
        sockets.clear()
        await asyncio.sleep(50)
        assert reports[-1] == "", "an app that has listened before gets no startup time"
        sockets.append(Listener(80, "TCP"))
        for families, expected in ((("IPv6", "IPv4"), None), (("IPv6",), "80/TCP (IPv4 only)")):
            services[0] = core_v1.Service(spec=replace(spec, ip_families=families))
            await asyncio.sleep(50)
            assert reports[-1] == expected


@pytest.mark.parametrize(("sockets", "expected"), [([Listener(8080, "TCP")], "8080/TCP"), ([], None)])
def test_pod_with_a_runtime_class_is_checked_if_the_kernel_has_its_sockets(monkeypatch, sockets, expected):
    monkeypatch.setattr("edgekube.agent.app.listeners.read_listeners", lambda _folder: sockets)
    pod = core_v1.Pod(spec=core_v1.PodSpec(containers=(), runtime_class_name="safe"))
    worker = SimpleNamespace(
        pod=pod, state=SimpleNamespace(attachment=None, listeners=None), pids=[os.getpid()], ready=True
    )
    assert _examine(worker, {Listener(80, "TCP")}, ipv6=set(), waiting={}) == expected


@pytest.fixture
def app(monkeypatch):
    """Yield a real listening socket that stands in for a pod's, the reports, and the check."""
    reports = [None]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        monkeypatch.setattr(
            "edgekube.agent.app.listeners.read_listeners", lambda *_, **__: [Listener(port, "TCP")]
        )
        container = core_v1.Container(
            name="web", ports=(core_v1.ContainerPort(container_port=port, host_port=80),)
        )
        worker = SimpleNamespace(
            pod=core_v1.Pod(spec=core_v1.PodSpec(containers=(container,))),
            state=SimpleNamespace(attachment=None, listeners=None),
            pids=[os.getpid()],
            ready=True,
        )

        def set_listeners(message):
            worker.state.listeners = message
            reports.append(message)

        worker.set_listeners = set_listeners
        yield listener, reports, partial(report_closed_ports, {"uid": worker}, ())


@pytest.mark.looptime
@pytest.mark.parametrize("waiting_count", [1, 10])
async def test_busy_app_is_not_reported_however_long_its_clients_wait(app, waiting_count):
    listener, reports, check = app
    async with tasks_of(check()):
        for number in range(30):
            socket.create_connection(listener.getsockname()).close()
            if number >= waiting_count:
                listener.accept()[0].close()
            await asyncio.sleep(15 if number >= waiting_count else 0)
    assert set(reports) == {None}


@pytest.mark.looptime
@pytest.mark.parametrize("client_end", ["waits", "closes", "resets"])
async def test_app_is_reported_while_it_leaves_a_connection_waiting(app, client_end):
    listener, reports, check = app
    async with tasks_of(check()):
        with socket.create_connection(listener.getsockname()) as client:
            if client_end == "resets":
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            if client_end != "waits":
                client.close()
            await asyncio.sleep(80)
            assert reports[-1] == f"{listener.getsockname()[1]}/TCP (not accepting)"
            listener.accept()[0].close()
        await asyncio.sleep(40)
        assert reports[-1] is None


@pytest.mark.looptime
@pytest.mark.parametrize("has_recovered", [False, True])
async def test_hanging_app_stays_reported_when_the_agent_restarts(app, has_recovered):
    listener, reports, check = app
    with socket.create_connection(listener.getsockname()):
        async with tasks_of(check()):
            await asyncio.sleep(80)
        hanging = reports[-1]
        assert "not accepting" in hanging
        if has_recovered:
            listener.accept()[0].close()
        reports.clear()
        async with tasks_of(check()):
            await asyncio.sleep(80)
    assert set(reports) == {None if has_recovered else hanging}


@pytest.mark.parametrize(
    ("accepted", "arrived", "abandoned", "expected"),
    [
        pytest.param(0, 0, 0, 4, id="hangs"),
        pytest.param(0, 250, 0, 4, id="hangs, and new clients arrive"),
        pytest.param(0, 0, 400, 4, id="hangs, and clients give up"),
        pytest.param(0, 200, 700, 4, id="hangs, and clients reconnect"),
        pytest.param(400, 400, 0, 0, id="busy"),
        pytest.param(20, 20, 0, 0, id="slow"),
        pytest.param(3000, 3000, 0, 0, id="fast"),
    ],
)
def test_pod_with_too_many_connections_is_judged_by_a_sample(
    tmp_path, accepted, arrived, abandoned, expected
):
    queue = None
    for number in range(5):
        waiting = range(number * accepted, 3000 + number * arrived)
        # A connection that its client has reset leaves the table, but stays in the queue.
        listed = sorted(waiting[number * abandoned :], key=lambda client: zlib.crc32(client.to_bytes(2)))
        rows = [
            f"0:0050 0:0 0A 0:{len(waiting):X} 0 0 0 0 7",
            *(f"1:0050 2:{client:X} 08 0:0 0 0 0 0 0" for client in listed),
        ]
        (tmp_path / "tcp").write_text("header\n" + "".join(f" 0: {row} rest\n" for row in rows))
        queue = read_queues(tmp_path, {80})[80].after(queue)
        assert len(queue.clients) <= 2000
    assert queue.stalled_rounds == expected


def test_queue_is_not_stalled_if_the_sample_has_none_of_its_clients():
    queue = AcceptQueue(1, is_sample=True)
    assert queue.after(queue).stalled_rounds == 0
