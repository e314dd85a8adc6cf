"""Build MQTT device discovery payloads for Home Assistant 2024.11 and later.

See "Device discovery payload" in the documentation of its MQTT integration. The functions in this module do
no I/O.
"""

from collections.abc import Mapping
from typing import Any

from edgekube import __version__
from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.lib.json_types import JsonObject
from edgekube.server.dashboards.mqtt.topics import FLEET, NODE, VOLUME, DashboardTopics, TopicSubject

EXPIRE_SECONDS = 900
"""Home Assistant shows a measurement as unavailable if it is not repeated within this time."""
MAX_STATE = 255
"""The maximum length of an entity's state in Home Assistant, in characters."""


def _sensor(name: str, **extra: Any) -> JsonObject:
    return {"platform": "sensor", "name": name, **extra}


def _flag(name: str, **extra: Any) -> JsonObject:
    return {
        "platform": "binary_sensor",
        "name": name,
        **extra,
        "payload_on": "True",
        "payload_off": "False",
    }


def _measurement(name: str, unit: str = "", **extra: Any) -> JsonObject:
    units = {"unit_of_measurement": unit, "suggested_display_precision": 0} if unit else {}
    return _sensor(name, state_class="measurement", expire_after=EXPIRE_SECONDS, **units, **extra)


def _time(name: str, field: str, **extra: Any) -> JsonObject:
    # Home Assistant shows "None" as unknown, but logs an error for an empty string.
    template = f"{{{{ value_json.{field} or None }}}}"
    return _sensor(name, device_class="timestamp", value_template=template, **extra)


def _wave_total(name: str, field: str, *, icon: str) -> JsonObject:
    return _measurement(
        name, icon=icon, value_template=f"{{{{ value_json.waves | sum(attribute='{field}') }}}}"
    )


def _attributes(*fields: str) -> str:
    """Return a template that turns those of the fields that a message has into attributes of an entity."""
    return f"{{{{ dict(value_json.items() | selectattr(0, 'in', {list(fields)})) | tojson }}}}"


HEALTH_STATES = {
    "problem": _flag("Problem", device_class="problem"),
    "summary": _sensor(
        "Health",
        icon="mdi:heart-pulse",
        value_template=f"{{{{ value_json.summary[:{MAX_STATE}] }}}}",
        json_attributes_template=_attributes("health", "reason", "message", "problems"),
    ),
    # A truncated command could have another effect, so a command that does not fit is only an attribute.
    "remedy": _sensor(
        "What to do",
        icon="mdi:wrench",
        value_template=(
            "{% set text = (value_json.remedy ~ ' ' ~ value_json.command) | trim %}"
            f"{{{{ (text if text | length <= {MAX_STATE} else value_json.remedy[:{MAX_STATE}])"
            " or 'Nothing' }}"
        ),
        json_attributes_template=_attributes("command"),
    ),
}
"""The entities that the fleet, nodes, workloads and volumes share, by field of the state message."""
BOARD_STATES = {
    "online": _flag("Connection", device_class="connectivity"),
    **HEALTH_STATES,
    "securityUpdates": _sensor("Security updates", icon="mdi:shield-alert", state_class="measurement"),
    "rebootRequired": _flag("Reboot required", icon="mdi:restart-alert"),
    "version": _sensor("Version", icon="mdi:tag", entity_category="diagnostic"),
    "firmware": _sensor("Firmware", icon="mdi:chip", entity_category="diagnostic"),
    "kernel": _sensor("Kernel", icon="mdi:linux", entity_category="diagnostic"),
}
"""The entities that the server can also provide for an offline node, by field of the state message."""
BOARD_MEASUREMENTS = {
    "temperatureCelsius": _measurement("Temperature", "°C", device_class="temperature"),
    "cpuPercent": _measurement("CPU", "%", icon="mdi:cpu-64-bit"),
    "memoryPercent": _measurement("Memory", "%", icon="mdi:memory"),
    "diskPercent": _measurement("Disk", "%", icon="mdi:harddisk"),
    "flashWearPercent": _measurement("Disk wear", "%", icon="mdi:micro-sd"),
    "wifiSignalDbm": _measurement(
        "Wi-Fi signal", "dBm", device_class="signal_strength", entity_category="diagnostic"
    ),
    "pods": _measurement("Pods", icon="mdi:cube-outline"),
}
FLEET_STATES = {
    **HEALTH_STATES,
    "problemCount": _measurement("Problems", icon="mdi:alert-circle-outline"),
    "nodes": _measurement("Nodes", icon="mdi:raspberry-pi"),
    "nodesReady": _measurement("Nodes ready", icon="mdi:check"),
    "workloads": _measurement("Workloads", icon="mdi:cube-outline"),
    "workloadsReady": _measurement("Workloads ready", icon="mdi:check"),
    "serverBackupTime": _time("Last server backup", "serverBackupTime"),
    "backupProblem": _flag("Backups", device_class="problem"),
}
VOLUME_STATES = {
    **HEALTH_STATES,
    "node": _sensor("Node", icon="mdi:raspberry-pi"),
    "usedBytes": _measurement("Size", "B", device_class="data_size"),
    "backupTime": _time("Last backup", "backupTime"),
    "copyTime": _time(
        "Last standby copy", "copyTime", json_attributes_template=_attributes("standbys", "copyIsCurrent")
    ),
}
ROLLOUT_STATES = {
    "phase": _sensor(
        "Phase",
        icon="mdi:update",
        json_attributes_template=_attributes("reason", "message", "images", "since"),
    ),
    "total": _wave_total("Nodes", "total", icon="mdi:raspberry-pi"),
    "updated": _wave_total("Nodes updated", "updated", icon="mdi:check"),
    "failed": _wave_total("Nodes failed", "failed", icon="mdi:alert-circle-outline"),
}
WORKLOAD_STATES = {**HEALTH_STATES, "ready": _measurement("Pods ready", icon="mdi:cube-outline")}
LAST_COMMAND = _sensor(
    "Last command",
    icon="mdi:console",
    value_template="{{ value_json.command }} {{ value_json.status }}",
    json_attributes_template=_attributes("reason", "message", "time"),
)
"""The entity that shows the `result` topic. Without it, a refused press of a button would go unnoticed."""
COMMAND_TEMPLATE = "{{ value }} {{ now().timestamp() }}"
"""Appends the time to each command. The server requires it, so that no command runs twice."""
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
    """Return the MQTT discovery payload that registers a node as a Home Assistant device.

    Args:
        board: The node's health summary.
        state: The payload of the node's `state` topic. Only non-empty fields get a Home Assistant entity.
            A field that is null gets one, which shows "unknown".
        topics: The MQTT topics of the cluster.
    """
    subject = TopicSubject(NODE, board.metadata.name)
    entities = {
        field: each
        for field, each in (BOARD_STATES | BOARD_MEASUREMENTS).items()
        if field in HEALTH_STATES or state.get(field, "") != ""
    }
    device_info = {
        "name": subject.name,
        "model": board.model,
        "serial_number": board.serial,
        "sw_version": board.version,
        "suggested_area": board.zone,
        "via_device": topics.device_id(FLEET),
    }
    return _device(subject, device_info, entities=entities, commands=("cordon", "reboot"), topics=topics)


def fleet_device(topics: DashboardTopics) -> JsonObject:
    """Return the MQTT discovery payload that registers the cluster as a Home Assistant device."""
    device_info = {"name": topics.cluster, "model": "Cluster", "sw_version": __version__}
    return _device(FLEET, device_info, entities=FLEET_STATES, commands=(), topics=topics)


def workload_device(subject: TopicSubject, topics: DashboardTopics) -> JsonObject | None:
    """Return the MQTT discovery payload that registers a workload as a Home Assistant device.

    Return None if dashboards are not allowed to restart the workload. Without a restart button, the device
    would only clutter Home Assistant's device list.
    """
    if not topics.allows(subject, "restart"):
        return None
    device_info = {"name": str(subject.key), "model": subject.kind, "via_device": topics.device_id(FLEET)}
    return _device(subject, device_info, entities=WORKLOAD_STATES, commands=("restart",), topics=topics)


def object_device(subject: TopicSubject, topics: DashboardTopics) -> JsonObject:
    """Return the MQTT discovery payload that registers a volume or a staged rollout as a device."""
    name = f"{subject.kind.title()} {subject.key}"
    device_info = {"name": name, "model": subject.kind, "via_device": topics.device_id(FLEET)}
    entities = VOLUME_STATES if subject.kind == VOLUME else ROLLOUT_STATES
    return _device(subject, device_info, entities=entities, commands=(), topics=topics)


def _device(
    subject: TopicSubject,
    device_info: Mapping[str, str],
    *,
    entities: Mapping[str, JsonObject],
    commands: tuple[str, ...],
    topics: DashboardTopics,
) -> JsonObject:
    identity = topics.device_id(subject)
    server = {"topic": topics.of(FLEET, "availability")}

    def component(key: str, config: JsonObject) -> JsonObject:
        own = (
            [{"topic": topics.of(subject, "availability")}]
            if key in BOARD_MEASUREMENTS or key == "reboot"
            else []
        )
        topic = config.get("state_topic", topics.of(subject, "state"))
        return {
            **config,
            **({"json_attributes_topic": topic} if "json_attributes_template" in config else {}),
            "unique_id": f"{identity}__{key}",
            "availability": [server, *own],
            "availability_mode": "all",
        }

    components = {
        field: component(field, {"value_template": f"{{{{ value_json.get('{field}') }}}}", **config})
        for field, config in entities.items()
    }
    for name in commands:
        publishing = {"command_topic": topics.of(subject, name), "command_template": COMMAND_TEMPLATE}
        offered = component(name, COMMANDS[name] | publishing)
        # A component with only a platform removes the entity, in case the command was allowed earlier.
        components[name] = offered if topics.allows(subject, name) else {"platform": offered["platform"]}
    if commands:
        result = component("result", {**LAST_COMMAND, "state_topic": topics.of(subject, "result")})
        is_offered = any(topics.allows(subject, name) for name in commands)
        components["result"] = result if is_offered else {"platform": result["platform"]}
    return {
        "device": {
            "identifiers": [identity],
            "manufacturer": "edgekube",
            **{name: text for name, text in device_info.items() if text},
        },
        "origin": {"name": "edgekube", "sw_version": __version__},
        "state_topic": topics.of(subject, "state"),
        "components": components,
    }
