"""Tests which processes the fencing guard kills, and when it lets the watchdog reboot the node."""

import signal
import socket
import uuid
from unittest.mock import ANY, Mock, call

import pytest

from edgekube.agent.kubelet.offline import fence_guard


@pytest.fixture(autouse=True)
def system(monkeypatch):
    monkeypatch.setattr(fence_guard, "os", Mock())
    monkeypatch.setattr(fence_guard, "fcntl", Mock())
    return fence_guard.os


@pytest.mark.parametrize(("states", "is_stuck"), [("SS", False), ("DS", True), ("DR", False)])
def test_all_containers_of_the_pod_and_nothing_else_are_killed(tmp_path, system, states, is_stuck):
    cgroups = ("/pod1/first", "/pod1/second", "/pod1/conmon", "/pod12/other")
    for pid, (cgroup, state) in enumerate(zip(cgroups, states + "RR", strict=True), 100):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/cgroup").write_text(f"0::{cgroup}")
        (tmp_path / f"{pid}/stat").write_text(f"{pid} (forged) D) {state} 1")
    assert fence_guard.kill_pod("1", tmp_path) is is_stuck
    assert sorted(system.kill.mock_calls) == [call(100, signal.SIGKILL), call(101, signal.SIGKILL)]


@pytest.mark.parametrize(("is_stuck", "last_keepalive"), [(False, 61.5), (True, 2)])
def test_pods_are_killed_for_a_minute_from_their_deadline(tmp_path, monkeypatch, is_stuck, last_keepalive):
    times = [0]
    events = {"first": [], "second": [], "keepalive": []}
    monkeypatch.setattr(fence_guard, "time", Mock(monotonic=lambda: sum(times), sleep=times.append))
    monkeypatch.setattr(fence_guard, "kill_pod", lambda uid: events[uid].append(sum(times)) or is_stuck)
    monkeypatch.setattr(fence_guard, "feed_watchdog", lambda: events["keepalive"].append(sum(times)))
    for uid, deadline in {"first": "2.5", "damaged": "", "second": "2.5"}.items():
        (tmp_path / uid).write_text(deadline)
    fence_guard.guard(tmp_path)
    assert events["first"] == events["second"] == [2.5 + second for second in range(60)]
    assert events["keepalive"][-1] == last_keepalive


def test_keepalive_reaches_systemd(tmp_path, system, monkeypatch):
    monkeypatch.chdir(tmp_path)
    system.environ = {"NOTIFY_SOCKET": "notify"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("notify")
        fence_guard.feed_watchdog()
        assert systemd.recv(100, socket.MSG_DONTWAIT) == b"WATCHDOG=1"


def test_guard_checks_for_a_new_lease_after_it_has_released_its_lock(tmp_path, monkeypatch):
    fcntl = fence_guard.fcntl
    fcntl.read_deadlines.side_effect = [{"db": 1}, {}, {}]
    monkeypatch.setattr(fence_guard, "read_deadlines", fcntl.read_deadlines)
    fence_guard.guard(tmp_path)
    read = call.read_deadlines(tmp_path)
    assert fcntl.mock_calls == [
        read,
        call.flock(ANY, fcntl.LOCK_SH),
        read,
        call.flock(ANY, fcntl.LOCK_UN),
        read,
    ]


def test_keepalive_reaches_an_abstract_socket(system):
    name = uuid.uuid4().hex
    system.environ = {"NOTIFY_SOCKET": f"@{name}"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{name}")
        fence_guard.feed_watchdog()
        assert systemd.recv(100, socket.MSG_DONTWAIT) == b"WATCHDOG=1"


def test_guard_without_systemd_has_a_recent_heartbeat_while_it_holds_its_lock(tmp_path, system, monkeypatch):
    times = [0]
    ages = []
    system.environ = {}
    monkeypatch.setattr(fence_guard, "time", Mock(monotonic=lambda: sum(times), sleep=times.append))
    monkeypatch.setattr(fence_guard, "kill_pod", lambda _uid: False)
    heartbeat = tmp_path / "leases.alive"
    heartbeat.write_text("-1000")
    fence_guard.fcntl.flock.side_effect = lambda *_: ages.append(sum(times) - float(heartbeat.read_text()))
    (tmp_path / "leases").mkdir()
    (tmp_path / "leases/db").write_text("-55")
    fence_guard.guard(tmp_path / "leases")
    assert ages == [0, 1]
