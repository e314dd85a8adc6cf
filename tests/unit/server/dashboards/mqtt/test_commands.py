"""Tests that every MQTT command gets a result, with an in-memory broker and in virtual time."""

import asyncio
import json
import time

import pytest

from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import EVENTS, NODES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.clock import format_time
from edgekube.lib.problems import Problem, Subject
from edgekube.protocol.base import Disconnected, Message
from edgekube.protocol.topics import matches
from edgekube.server.dashboards.mqtt import commands
from edgekube.server.dashboards.mqtt.commands import CommandHandler
from edgekube.server.dashboards.mqtt.topics import DashboardTopics
from tests.support.dashboards import until

pytestmark = pytest.mark.looptime
PI = Key("", "pi")
WEB = Key("default", "web")
ACCEPTED = ("accepted", "")


class Dashboard:
    """Sends commands to a handler, for which it is also the transport."""

    def __init__(self, fleet, broker="home"):
        self.is_connected = True
        self.results = []
        self.problems = {}
        self._handlers = {}
        self.handler = CommandHandler(
            self,
            DashboardTopics("farm", allowed=("node/+/cordon", "node/pi/reboot", "+/+/restart")),
            broker=broker,
            client=fleet.client,
            caches={"node": fleet.boards, "deployment": fleet.informers.of(DEPLOYMENTS)},
            diagnose=self.problems.get,
            nodes=fleet.informers.of(NODES),
        )

    def subscribe(self, topic_filter, handler):
        self._handlers[topic_filter] = handler

    async def publish(self, message):
        if not self.is_connected:
            raise Disconnected
        self.results.append(json.loads(message.payload))

    def send(self, topic, payload="true NOW", *, retain=False):
        message = Message(f"edgekube/farm/{topic}", payload.replace("NOW", str(time.time())).encode(), retain)
        for topic_filter, handler in self._handlers.items():
            if matches(topic_filter, message.topic):
                handler(message)

    async def outcomes(self, seconds=3):
        await asyncio.sleep(seconds)
        return [(each["status"], each["reason"]) for each in self.results]


@pytest.fixture
async def dashboard(fleet, background):
    await fleet.add("pi")
    await fleet.deploy("web")
    dashboard = Dashboard(fleet)
    dashboard.task = background(dashboard.handler.run())
    await until(lambda: fleet.boards.get(PI))
    return dashboard


async def report_reboot_failure(fleet):
    requested_at = (await fleet.client.get(NODES, PI)).metadata.annotations["edgekube.io/reboot-request-time"]
    annotations = {"edgekube.io/reboot-failure": f"{requested_at} Cannot reboot"}
    await fleet.client.patch(NODES, PI, {"metadata": {"annotations": annotations}})


async def test_each_refused_command_gets_a_result_with_its_reason(dashboard, fleet):
    await fleet.report("pi", ready="Unknown")
    await fleet.client.patch(DEPLOYMENTS, WEB, {"spec": {"paused": True}})
    cases = [
        ("node/pi/drain", "NOW", "UnknownCommand"),
        ("node/pi/restart", "NOW", "UnknownCommand"),
        ("node/other/reboot", "NOW", "NotAllowed"),
        ("daemonset/kube-system.host-changes/restart", "NOW", "NotAllowed"),
        ("node/other/cordon", "true NOW", "NotFound"),
        ("deployment/web/restart", "NOW", "NotFound"),
        ("node/pi/cordon", "", "InvalidPayload"),
        ("node/pi/cordon", "maybe NOW", "InvalidPayload"),
        ("node/pi/cordon", " " * 300 + "true NOW", "InvalidPayload"),
        ("node/pi/cordon", "true 1000", "WrongTime"),
        ("node/pi/reboot", "NOW", "NodeOffline"),
        ("deployment/default.web/restart", "NOW", "NoRollout"),
    ]
    for topic, payload, reason in cases:
        dashboard.results.clear()
        dashboard.send(topic, payload)
        assert await dashboard.outcomes(1) == [("refused", reason)], topic
    dashboard.results.clear()
    dashboard.send("node/pi/cordon", retain=True)
    dashboard.send("node/pi/cordon")
    assert await dashboard.outcomes() == [("refused", "Retained"), ("succeeded", "")]


async def test_commands_on_one_topic_each_get_a_result_after_the_broker_is_back(dashboard, monkeypatch):
    monkeypatch.setattr(commands, "MAX_PENDING_COMMANDS", 2)
    dashboard.is_connected = False
    for value in ("true", "false", "true"):
        dashboard.send("node/pi/cordon", f"{value} NOW")
    assert await dashboard.outcomes() == []
    dashboard.is_connected = True
    assert await dashboard.outcomes() == [("refused", "Busy"), ("succeeded", ""), ("succeeded", "")]
    assert dashboard.results[2]["request"].startswith("false ")


@pytest.mark.parametrize(
    ("error", "expected"),
    [(ServiceUnavailable("full"), ("failed", "ServerError")), (Forbidden("no"), ("refused", "Rejected"))],
)
async def test_error_of_the_api_server_becomes_a_result(dashboard, fleet, monkeypatch, *, error, expected):
    async def fail(*_args):
        raise error

    monkeypatch.setattr(type(fleet.client), "patch", fail)
    dashboard.send("node/pi/cordon")
    assert await dashboard.outcomes() == [expected]


async def test_reboot_succeeds_only_when_the_node_has_a_new_boot_id(dashboard, fleet, monkeypatch):
    monkeypatch.setattr(commands, "COMPLETION_TIMEOUT_SECONDS", 10)
    dashboard.send("node/pi/reboot")
    assert await dashboard.outcomes() == [ACCEPTED]
    forged = core_v1.Event(
        metadata=meta_v1.ObjectMeta(namespace="default", name="forged"),
        involved_object=core_v1.ObjectReference(kind="Node", name="pi"),
        type="Warning",
        reason="RebootFailed",
        message="Cannot reboot",
    )
    await fleet.client.create(EVENTS, forged)
    assert await dashboard.outcomes() == [ACCEPTED]
    await report_reboot_failure(fleet)
    assert await dashboard.outcomes() == [ACCEPTED, ("failed", "RebootFailed")]
    assert "edgekube.io/reboot" not in (await fleet.client.get(NODES, PI)).metadata.annotations

    dashboard.results.clear()
    dashboard.send("node/pi/reboot")
    assert await dashboard.outcomes(15) == [ACCEPTED, ("failed", "Timeout")]

    dashboard.results.clear()
    dashboard.send("node/pi/reboot")
    assert await dashboard.outcomes() == [ACCEPTED]
    await fleet.report("pi", boot="second")
    assert await dashboard.outcomes() == [ACCEPTED, ("succeeded", "")]


async def test_reboot_is_refused_until_the_node_has_reported_its_boot_id(dashboard, fleet):
    await fleet.report("pi", boot="")
    await until(lambda: not fleet.boards.get(PI).boot_id)
    dashboard.send("node/pi/reboot")
    assert await dashboard.outcomes() == [("refused", "NodeOffline")]
    await fleet.report("pi", boot="first")
    await until(lambda: fleet.boards.get(PI).boot_id)
    dashboard.send("node/pi/reboot")
    assert (await dashboard.outcomes())[1:] == [ACCEPTED]
    assert "edgekube.io/reboot-request-time" in (await fleet.client.get(NODES, PI)).metadata.annotations


async def test_restart_fails_for_a_new_problem_and_succeeds_when_the_rollout_is_complete(dashboard, fleet):
    def report_problem(*, ago):
        problem = Problem(reason="ImageNotFound", message="", since=format_time(time.time() - ago))
        dashboard.problems[Subject("Deployment", "default", "web")] = problem

    async def report_rollout(generation):
        status = {"observedGeneration": generation, "replicas": 1, "updatedReplicas": 1, "readyReplicas": 1}
        await fleet.client.patch(DEPLOYMENTS, WEB, {"status": status}, subresource="status")

    await report_rollout(1)
    report_problem(ago=60)
    dashboard.send("deployment/default.web/restart")
    assert await dashboard.outcomes() == [ACCEPTED]
    report_problem(ago=0)
    assert await dashboard.outcomes() == [ACCEPTED, ("failed", "ImageNotFound")]

    dashboard.results.clear()
    dashboard.problems.clear()
    dashboard.send("deployment/default.web/restart")
    assert await dashboard.outcomes() == [ACCEPTED]
    await report_rollout((await fleet.client.get(DEPLOYMENTS, WEB)).metadata.generation)
    assert await dashboard.outcomes() == [ACCEPTED, ("succeeded", "")]


@pytest.mark.parametrize("topic", ["node/pi/reboot", "deployment/default.web/restart"])
async def test_accepted_command_gets_one_final_result_on_its_broker_after_a_server_restart(
    dashboard, fleet, background, monkeypatch, *, topic
):
    def start(broker):
        started = Dashboard(fleet, broker)
        started.task = background(started.handler.run())
        return started

    monkeypatch.setattr(commands, "RESUME_DELAY_SECONDS", 1)
    dashboard.send(topic)
    assert await dashboard.outcomes() == [ACCEPTED]
    await cancel_and_wait(dashboard.task)
    await fleet.report("pi", boot="second")
    status = {"observedGeneration": 9, "replicas": 1, "updatedReplicas": 1, "readyReplicas": 1}
    await fleet.client.patch(DEPLOYMENTS, WEB, {"status": status}, subresource="status")
    assert await start("other").outcomes() == []

    disconnected = start("home")
    disconnected.is_connected = False
    assert await disconnected.outcomes() == []
    await cancel_and_wait(disconnected.task)

    restarted = start("home")
    assert await restarted.outcomes() == [("succeeded", "")]
    for field in ("command", "request"):
        assert restarted.results[0][field] == dashboard.results[0][field]
    assert await start("home").outcomes() == []
