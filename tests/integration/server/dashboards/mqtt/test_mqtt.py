"""Tests the MQTT dashboards with real Mosquitto brokers."""

import json
import re
import signal
import subprocess
import time
from dataclasses import replace

import pytest

from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problems
from edgekube.protocol.base import Message, Rejected
from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.options import TransportOptions
from edgekube.server.app.dashboards.broker import dashboard_broker_options
from edgekube.server.dashboards.mqtt import publisher
from edgekube.server.dashboards.mqtt.settings import (
    USER_PREFIX,
)
from edgekube.server.health.monitor import pending
from tests.support.apiserver.audit import AuditEvents
from tests.support.dashboard_delays import short_delays
from tests.support.dashboards import until
from tests.support.ports import free_port
from tests.support.volume_states import add_volume

__all__ = ["short_delays"]

PI = "edgekube/farm/node/pi.barn"
FLEET = "edgekube/farm/fleet/all"
CONFIG = "homeassistant/device/edgekube_farm_node_pi_barn/config"
NODE = Key("", "pi.barn")


def stamped(value="PRESS", *, age=0):
    """Return the payload of a command that was sent `age` seconds ago."""
    return f"{value} {time.time() - age}".encode()


class Mosquitto:
    def __init__(self, config_file=None, *, config=""):
        self.port = free_port()
        self.url = f"mqtt://127.0.0.1:{self.port}"
        self.arguments = ("-c", config_file) if config_file else ("-p", str(self.port))
        if config_file:
            config_file.write_text(
                f"user root\nlistener {self.port} 127.0.0.1\nallow_anonymous true\n{config}"
            )
        self.start()

    def start(self):
        # Without a configuration file, Mosquitto listens only on the loopback interface.
        self.process = subprocess.Popen(["mosquitto", *self.arguments], stderr=subprocess.DEVNULL)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Subscriber(dict):
    """An MQTT client that maps each topic to its latest payload."""

    def __init__(self, url, **access):
        options = TransportOptions(
            brokers=(url,), client_id=f"test-{id(self)}", max_reconnect_seconds=0.5, **access
        )
        self.transport = open_transport(options)
        self.states = []
        self.results = []
        self.transport.subscribe("#", self._received)
        self.transport.on_connection_change(self.states.append)

    def _received(self, message):
        if message.topic.endswith("/result"):
            self.results.append(json.loads(message.payload))
        elif message.payload:
            self[message.topic] = message.payload
        else:
            self.pop(message.topic, None)

    def json(self, topic):
        return json.loads(self.get(topic, "{}"))

    def is_complete(self):
        online = self.get(f"{PI}/availability") == self.get(f"{FLEET}/availability") == b"online"
        return online and CONFIG in self and f"{PI}/state" in self

    async def send(self, topic, payload=b"", *, retain=False):
        await until(lambda: len(self.states) % 2)
        await self.transport.publish(Message(topic, payload or stamped(), retain))


@pytest.fixture
def external_broker():
    broker = Mosquitto()
    yield broker
    broker.kill()


@pytest.fixture
async def subscriber(external_broker, fleet, background):
    await fleet.add(NODE.name)
    subscriber = Subscriber(external_broker.url)
    background(subscriber.transport.run())
    return subscriber


async def test_staged_rollout_is_published_by_wave_and_node_and_a_rollback_is_a_problem(
    subscriber, external_broker, fleet, served
):
    await fleet.add("pi")
    topic = "edgekube/farm/rollout/default.deployment-web/state"
    await fleet.deploy("web", replicas=0)
    nodes = [{"name": f"shop-{number:03}", "state": "Pending", "wave": "rest"} for number in range(900)]
    failed = {
        "name": "till",
        "state": "Failed",
        "wave": "canary",
        "reason": "RolledBack",
        "message": "It crashed.",
    }
    wave = {"name": "canary", "phase": "Updating", "total": 2, "failed": 1}
    await fleet.roll_out("web", phase="Progressing", waves=[wave], nodes=[*nodes, failed])
    await served.edgekube("mqtt", "add", external_broker.url, "--wait=60s")
    state = await until(lambda: subscriber.json(topic))
    assert (state["workload"], state["phase"]) == ("deployment/default.web", "Progressing")
    assert (state["waves"], state["nodes"][0]) == ([wave | {"updated": 0, "offline": 0}], failed)
    assert 40_000 < len(subscriber[topic]) <= 48_000
    assert len(state["nodes"]) + state["omittedNodes"] == 901

    await fleet.roll_out("web", phase="RolledBack", message="One node has failed.")
    await until(lambda: subscriber.json(f"{FLEET}/state").get("health") == "Critical")
    (problem,) = subscriber.json(f"{FLEET}/state")["problems"]
    assert (problem["reason"], problem["message"]) == ("RolloutRolledBack", "One node has failed.")
    assert problem["command"] == "kubectl -n default describe stagedrollout deployment-web"
    key = Key("default", "deployment-web")
    await fleet.client.patch(STAGED_ROLLOUTS, key, {"spec": {"abortedRevision": "5d"}})
    await until(lambda: not subscriber.json(f"{FLEET}/state")["problem"])
    assert subscriber.json(f"{FLEET}/state")["workloads"] == 1
    assert not subscriber.json(f"{FLEET}/state")["backupProblem"]
    assert CONFIG.replace("node_pi_barn", "rollout_default_deployment-web") in subscriber
    await fleet.client.delete(STAGED_ROLLOUTS, key)
    await until(lambda: not any("rollout" in each for each in subscriber))


async def test_dashboard_mqtt_topics_are_republished_after_the_broker_or_home_assistant_restarts(
    subscriber, external_broker, fleet, served
):
    # These topics belong to a node that was removed while no server was connected.
    for topic in (
        "edgekube/farm/node/old/availability",
        "homeassistant/device/edgekube_farm_node_old/config",
    ):
        await subscriber.send(topic, b"online", retain=True)
    fleet.measure(NODE.name, temperatureCelsius=50)
    await fleet.deploy("web")
    stall = {"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"}
    await served.edgekube("mqtt", "add", external_broker.url, "--wait=60s")
    await until(
        lambda: (
            "temperatureCelsius" in subscriber.json(CONFIG).get("components", ())
            and not any("old" in each for each in subscriber)
        )
    )
    assert {topic.count("/") for topic in subscriber if topic.startswith("edgekube/")} == {4}
    assert b"command_topic" not in subscriber[CONFIG]

    subscriber.clear()
    await subscriber.send("homeassistant/status", b"online")
    await until(subscriber.is_complete)

    external_broker.kill()
    await until(lambda: len(subscriber.states) == 2)
    subscriber.clear()
    external_broker.start()
    await until(subscriber.is_complete)

    del subscriber[f"{FLEET}/availability"]
    await subscriber.send(
        f"{FLEET}/availability", b"offline", retain=True
    )  # Simulate a delayed last will message.
    await until(subscriber.is_complete)

    await fleet.report(NODE.name, ready="Unknown")
    await until(lambda: subscriber.json(f"{PI}/state")["summary"] == "Offline")
    assert subscriber[f"{PI}/availability"] == b"offline" and "temperatureCelsius" not in subscriber.json(
        f"{PI}/state"
    )
    await fleet.client.patch(
        DEPLOYMENTS, Key("default", "web"), {"status": {"conditions": [stall]}}, subresource="status"
    )
    await until(
        lambda: subscriber.json("edgekube/farm/deployment/default.web/state")["reason"] == "RolloutStalled"
    )
    await until(lambda: "Deployment default/web" in subscriber.json(f"{FLEET}/state")["summary"])
    await fleet.client.delete(NODES, NODE)
    await until(lambda: not any("barn" in topic for topic in subscriber))
    await served.edgekube("mqtt", "remove")
    await until(lambda: set(subscriber) <= {f"{FLEET}/availability"})


async def test_mqtt_dashboard_command_runs_only_if_it_is_allowed_and_its_message_is_not_retained(
    subscriber, external_broker, fleet, served, api_server
):
    events = AuditEvents()
    api_server.handler.filters = replace(api_server.handler.filters, auditor=events.auditor())
    for name in ("web", "db"):
        await fleet.deploy(name)
    await subscriber.send(f"{PI}/cordon", stamped("true"), retain=True)
    allowed = "--allow=cordon,reboot,deployment/default.web/restart"
    await served.edgekube("mqtt", "add", external_broker.url, allowed, "--wait=60s")
    for topic in (
        *(f"edgekube/farm/deployment/default.{name}/restart" for name in ("db", "web")),
        f"{PI}/cordon",
        f"{PI}/reboot",
    ):
        await subscriber.send(topic)
    await until(lambda: any(each["command"] == "reboot" for each in subscriber.results))
    assert [(each["command"], each["reason"] or each["status"]) for each in subscriber.results] == [
        ("cordon", "Retained"),
        ("restart", "NotAllowed"),
        ("restart", "accepted"),
        ("cordon", "InvalidPayload"),
        ("reboot", "accepted"),
    ]
    commanded = [each for each in events if each["user"]["username"].startswith("system:edgekube-mqtt:")]
    assert {each["objectRef"]["name"] for each in commanded} == {"web", NODE.name}
    node = await fleet.client.get(NODES, NODE)
    deployments = await fleet.client.list(DEPLOYMENTS)
    assert node.metadata.annotations["edgekube.io/reboot"] == "first" and not node.spec.unschedulable
    assert [each.metadata.name for each in deployments.items if each.spec.template.metadata.annotations] == [
        "web"
    ]


@pytest.mark.attack("LAN host", "repeats an MQTT command")
@pytest.mark.parametrize("broker", ["built-in", "external"])
async def test_retained_command_runs_once_although_a_bridge_sends_it_again(
    broker, subscriber, external_broker, fleet, served, options, background, capsys, tmp_path
):
    bridge = "connection home\nbridge_protocol_version mqttv50\ntopic edgekube/+/node/+/reboot out 1\n"
    if broker == "external":
        await served.edgekube("mqtt", "add", external_broker.url, "--allow=reboot", "--wait=60s")
        # Without the retain flag, the server cannot distinguish the repetition from a new message.
        bridge += f"address 127.0.0.1:{external_broker.port}\nbridge_outgoing_retain false\n"
        observer = subscriber
    else:
        await served.edgekube("mqtt", "add-user", "home", "--allow=reboot", "--wait=60s")
        password = capsys.readouterr().out.strip()
        authority = dashboard_broker_options(options).authority
        address = f"127.0.0.1:{options.dashboard_broker_port}"
        bridge += f"address {address}\nremote_username home\nremote_password {password}\n"
        bridge += f"bridge_cafile {authority}\n"
        observer = Subscriber(
            f"mqtts://{address}", username="home", password=password, ca_certificate=authority
        )
        background(observer.transport.run())
    await until(observer.is_complete)
    persistence = f"persistence true\npersistence_location {tmp_path}/\n"
    home = Mosquitto(tmp_path / "home.conf", config=persistence + bridge)
    try:
        sender = Subscriber(home.url)
        background(sender.transport.run())
        await sender.send(f"{PI}/reboot", retain=True)
        await until(lambda: observer.results)
        await fleet.report(NODE.name, boot="second")
        await until(lambda: any(each["status"] == "succeeded" for each in observer.results))
        observer.results.clear()
        home.process.terminate()
        home.process.wait()
        home.start()
        await until(lambda: observer.results)
    finally:
        home.kill()
    assert {each["reason"] for each in observer.results} == {"AlreadyRun"}
    assert (await fleet.client.get(NODES, NODE)).metadata.annotations["edgekube.io/reboot"] == "first"
    await observer.send(f"{PI}/reboot")
    await until(lambda: any(each["status"] == "accepted" for each in observer.results))
    assert (await fleet.client.get(NODES, NODE)).metadata.annotations["edgekube.io/reboot"] == "second"


@pytest.mark.attack("LAN host", "repeats an MQTT command")
async def test_redelivered_or_delayed_command_is_refused_even_after_the_server_reconnects(
    subscriber, external_broker, fleet, served
):
    async def refusal(payload):
        subscriber.results.clear()
        await subscriber.send(f"{PI}/cordon", payload)
        await until(lambda: subscriber.results)
        return subscriber.results[0]["reason"]

    await served.edgekube("mqtt", "add", external_broker.url, "--allow=cordon", "--wait=60s")
    assert await refusal(stamped("true", age=3600)) == "WrongTime"
    assert await refusal(b"true") == "InvalidPayload"
    assert await refusal(cordon := stamped("true")) == ""
    await fleet.client.patch(NODES, NODE, {"spec": {"unschedulable": False}})
    await served.edgekube("mqtt", "add", external_broker.url, "--allow=cordon,reboot", "--wait=60s")
    await until(lambda: "command_topic" in subscriber.json(CONFIG)["components"]["reboot"])
    assert await refusal(cordon) == "AlreadyRun"
    assert not (await fleet.client.get(NODES, NODE)).spec.unschedulable
    components = subscriber.json(CONFIG)["components"]
    assert {components[name]["command_template"] for name in ("cordon", "reboot")} == {
        "{{ value }} {{ now().timestamp() }}"
    }


async def test_mqtt_broker_for_dashboards_enforces_the_permissions_of_each_user(
    fleet, served, options, background, capsys
):
    await fleet.add(NODE.name)
    url = f"mqtts://127.0.0.1:{options.dashboard_broker_port}"
    users = []
    for name, *allowed in (("reader",), ("operator", "--allow=cordon,reboot")):
        await served.edgekube("mqtt", "add-user", name, *allowed, "--wait=60s")
        password = capsys.readouterr().out.strip()
        users.append(
            Subscriber(
                url, username=name, password=password, ca_certificate=served.paths.tls / "dashboard-ca.crt"
            )
        )
    tasks = [background(each.transport.run()) for each in users]
    reader, operator = users
    await until(reader.is_complete)
    for user, topic in ((reader, f"{PI}/reboot"), (operator, "edgekube/farm/node/forged/state")):
        with pytest.raises(Rejected):
            await user.send(topic)
    await operator.send(f"{PI}/cordon", stamped("true"))
    await until(lambda: reader.results and reader.json(f"{PI}/state")["unschedulable"])
    assert [each["command"] for each in reader.results] == ["cordon"] and not any(
        "forged" in topic for topic in reader
    )
    await reader.send(f"{PI}/restart")
    await until(lambda: reader.results[-1]["reason"] == "UnknownCommand")
    finalizer = {"metadata": {"finalizers": ["example.com/stay"]}}
    await fleet.client.patch(SECRETS, Key("kube-system", f"{USER_PREFIX}operator"), finalizer)
    await served.edgekube("mqtt", "remove", "operator")
    await until(lambda: "Not authorized" in operator.transport.last_error)
    await cancel_and_wait(*tasks)


@pytest.mark.extended
async def test_volume_is_published_and_a_failed_backup_is_a_problem(
    subscriber, external_broker, fleet, served
):
    await fleet.add("barn")
    await add_volume(fleet.client, backup={"time": "2026-01-31T12:00:00Z", "error": "The disk is full."})
    await served.edgekube("mqtt", "add", external_broker.url, "--wait=60s")
    state = await until(lambda: subscriber.json("edgekube/farm/volume/default.db/state"))
    assert (state["node"], state["usedBytes"]) == ("barn", 82_000_000)
    assert (state["backupTime"], state["problems"]) == ("2026-01-31T12:00:00Z", ["BackupFailed"])
    await until(lambda: subscriber.json(f"{FLEET}/state").get("health") == "Critical")
    (problem,) = subscriber.json(f"{FLEET}/state")["problems"]
    assert problem["summary"] == "Volume default/db could not be backed up."
    state = subscriber.json(f"{FLEET}/state")
    assert (state["backupProblem"], state["serverBackupTime"]) == (True, "2026-01-31T03:00:00Z")
    device = await until(lambda: subscriber.json(CONFIG.replace("node_pi_barn", "volume_default_db")))
    assert device["components"]["backupTime"]["availability"] == [{"topic": f"{FLEET}/availability"}]
    await fleet.client.delete(LOCAL_VOLUMES, Key("", "pvc-db"))
    await until(lambda: not any("volume" in each for each in subscriber))


async def test_nothing_is_published_as_healthy_until_all_checks_have_run(
    subscriber, external_broker, fleet, served, monkeypatch
):
    def published(field):
        subjects = ("fleet/all", "node/pi.barn", "deployment/default.web", "volume/default.db")
        return {subscriber.json(f"edgekube/farm/{each}/state").get(field, "") for each in subjects}

    await fleet.add("barn")
    await fleet.deploy("web", replicas=0)
    await add_volume(fleet.client)
    await served.edgekube("mqtt", "add", external_broker.url, "--wait=60s")
    await until(lambda: published("problem") == {False})
    with monkeypatch.context() as patch:
        patch.setattr(fleet.monitor._checks[0], "findings", lambda _now: [pending("It has just started.")])
        fleet.monitor.update()
        await until(lambda: published("problem") == {None})
        assert published("health") == {"Unknown", ""}, "a volume has no such field"
        assert "Working" not in published("summary")
    fleet.monitor.update()
    await until(lambda: published("problem") == {False})


@pytest.fixture
def problems(monkeypatch):
    problems = Problems()
    monkeypatch.setattr(
        "edgekube.server.app.dashboards.mqtt.keep_reporting",
        lambda find, **_: keep_reporting(find, problems, grace_seconds=0, interval_seconds=0.02),
    )
    return problems


async def test_lost_broker_is_a_problem_until_it_returns(
    subscriber, external_broker, fleet, served, problems
):
    await served.edgekube("mqtt", "add", external_broker.url, "--wait=60s")
    await until(lambda: CONFIG in subscriber and not problems.current)
    external_broker.kill()
    await until(lambda: problems.has("MqttFailing"))
    external_broker.start()
    await until(lambda: not problems.current)


@pytest.mark.parametrize(
    ("rules", "cause"),
    [
        ("topic read #", "rejects messages to .*: Not authorized"),
        ("topic readwrite edgekube/#", "rejects messages to homeassistant/.*: Not authorized"),
        ("topic write #", "commands cannot arrive"),
    ],
)
async def test_account_with_too_few_rights_is_a_problem_until_it_gets_them(
    fleet, served, problems, background, *, tmp_path, monkeypatch, rules, cause
):
    monkeypatch.setattr(publisher, "RIGHTS_RETRY_SECONDS", 0.2)

    def set_rules(own):
        (tmp_path / "acl").write_text(f"topic readwrite #\nuser edgekube\n{own}\n")

    def has_problem():
        return any(re.search(cause, each.message) for each in problems.current)

    set_rules(rules)
    broker = Mosquitto(tmp_path / "mosquitto.conf", config=f"acl_file {tmp_path}/acl\n")
    try:
        await fleet.add(NODE.name)
        subscriber = Subscriber(broker.url)
        background(subscriber.transport.run())
        (tmp_path / "password").write_text("secret")
        login = ("--username=edgekube", f"--password-file={tmp_path}/password")
        await served.edgekube("mqtt", "add", broker.url, *login, "--allow=cordon", "--wait=0s")
        await until(has_problem)
        assert problems.current[0].variant == "Rights"
        if "edgekube/#" in rules:
            await until(lambda: f"{PI}/state" in subscriber)

        set_rules("topic readwrite #")
        broker.process.send_signal(signal.SIGHUP)
        await until(lambda: subscriber.is_complete() and not problems.current)
    finally:
        broker.kill()
