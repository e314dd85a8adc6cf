"""Device discovery of Home Assistant 2024.11 and later (its MQTT integration, "Device discovery payload"). Pure."""

from collections.abc import Mapping
from typing import Any

from edgekube import __version__
from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.dashboards.mqtt.topics import FLEET, NODE, DashboardTopics, TopicSubject
from edgekube.lib.json_types import JsonObject

EXPIRE_SECONDS = 900
"""A measured value that is not repeated within this time is unavailable."""


def _sensor(name: str, **more: Any) -> JsonObject:
    return {"platform": "sensor", "name": name, **more}


def _flag(name: str, device_class: str) -> JsonObject:
    return {
        "platform": "binary_sensor",
        "name": name,
        "device_class": device_class,
        "payload_on": "True",
        "payload_off": "False",
    }


def _figure(name: str, unit: str = "", **more: Any) -> JsonObject:
    units = {"unit_of_measurement": unit, "suggested_display_precision": 0} if unit else {}
    return _sensor(name, state_class="measurement", expire_after=EXPIRE_SECONDS, **units, **more)


BOARD_STATES = {
    "online": _flag("Connection", "connectivity"),
    "problem": _flag("Problem", "problem"),
    "summary": _sensor("Health", icon="mdi:heart-pulse"),
    "remedy": _sensor("What to do", icon="mdi:wrench"),
    "firmware": _sensor("Firmware", icon="mdi:chip", entity_category="diagnostic"),
    "kernel": _sensor("Kernel", icon="mdi:linux", entity_category="diagnostic"),
}
"""By field of the state: what the server knows, also of a silent board."""
BOARD_FIGURES = {
    "temperatureCelsius": _figure("Temperature", "°C", device_class="temperature"),
    "cpuPercent": _figure("CPU", "%", icon="mdi:cpu-64-bit"),
    "memoryPercent": _figure("Memory", "%", icon="mdi:memory"),
    "diskPercent": _figure("Disk", "%", icon="mdi:harddisk"),
    "flashWearPercent": _figure("Disk wear", "%", icon="mdi:micro-sd"),
    "wifiSignalDbm": _figure(
        "Wi-Fi signal", "dBm", device_class="signal_strength", entity_category="diagnostic"
    ),
    "pods": _figure("Pods", icon="mdi:cube-outline"),
}
FLEET_STATES = {
    "problem": _flag("Problem", "problem"),
    "summary": _sensor("Health", icon="mdi:heart-pulse"),
    "boards": _figure("Boards", icon="mdi:raspberry-pi"),
    "ready": _figure("Boards ready", icon="mdi:check"),
}
WORKLOAD_STATES = {
    "problem": _flag("Problem", "problem"),
    "ready": _figure("Pods ready", icon="mdi:cube-outline"),
}
COMMANDS: Mapping[str, JsonObject] = {
    "cordon": {
        "platform": "switch",
        "name": "Cordoned",
        "icon": "mdi:traffic-cone",
        "payload_on": "true",
        "payload_off": "false",
        "value_template": "{{ value_json.unschedulable | lower }}",
    },
    "reboot": {"platform": "button", "name": "Reboot", "device_class": "restart"},
    "restart": {"platform": "button", "name": "Restart", "device_class": "restart"},
}


def board_device(board: Board, state: JsonObject, *, topics: DashboardTopics) -> JsonObject:
    """Return a board's device, with an entity for each field that its state has."""
    subject = TopicSubject(NODE, board.metadata.name)
    entities = {
        field: each for field, each in (BOARD_STATES | BOARD_FIGURES).items() if state.get(field, "") != ""
    }
    facts = {
        "name": subject.name,
        "model": board.model,
        "serial_number": board.serial,
        "sw_version": board.version,
        "suggested_area": board.place,
        "via_device": topics.device_id(FLEET),
    }
    return _device(subject, facts, entities=entities, commands=("cordon", "reboot"), topics=topics)


def fleet_device(topics: DashboardTopics) -> JsonObject:
    """Return the cluster's device."""
    facts = {"name": topics.cluster, "model": "Cluster", "sw_version": __version__}
    return _device(FLEET, facts, entities=FLEET_STATES, commands=(), topics=topics)


def workload_device(subject: TopicSubject, topics: DashboardTopics) -> JsonObject | None:
    """Return the device of a workload that may be restarted; others would only fill the list."""
    if not topics.allows(subject, "restart"):
        return None
    facts = {"name": str(subject.key), "model": subject.kind, "via_device": topics.device_id(FLEET)}
    return _device(subject, facts, entities=WORKLOAD_STATES, commands=("restart",), topics=topics)


def _device(
    subject: TopicSubject,
    facts: Mapping[str, str],
    *,
    entities: Mapping[str, JsonObject],
    commands: tuple[str, ...],
    topics: DashboardTopics,
) -> JsonObject:
    identity = topics.device_id(subject)
    server = {"topic": topics.of(FLEET, "availability")}

    def component(key: str, config: JsonObject) -> JsonObject:
        own = (
            [{"topic": topics.of(subject, "availability")}] if key in BOARD_FIGURES or key == "reboot" else []
        )
        return {
            **config,
            "unique_id": f"{identity}__{key}",
            "availability": [server, *own],
            "availability_mode": "all",
        }

    components = {
        field: component(field, {**config, "value_template": f"{{{{ value_json.get('{field}') }}}}"})
        for field, config in entities.items()
    }
    for name in commands:
        offered = component(name, {**COMMANDS[name], "command_topic": topics.of(subject, name)})
        # A platform alone removes the entity, should the command have been allowed before.
        components[name] = offered if topics.allows(subject, name) else {"platform": offered["platform"]}
    return {
        "device": {
            "identifiers": [identity],
            "manufacturer": "edgekube",
            **{name: text for name, text in facts.items() if text},
        },
        "origin": {"name": "edgekube", "sw_version": __version__},
        "state_topic": topics.of(subject, "state"),
        "components": components,
    }
