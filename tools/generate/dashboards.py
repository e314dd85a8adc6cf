"""Generate the reference page for the MQTT topics of dashboards.

The tables come from `edgekube.server.health`. The text around them is in the template beside this module.

  python -m tools.generate.dashboards    Write the page.
"""

import ast
import inspect
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from string import Template
from typing import Any

import msgspec

from edgekube.api.edge.problems import ListedProblem, ProblemList
from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.api.types import meta_v1
from edgekube.lib.problems import Problem, Subject
from edgekube.server.dashboards.mqtt import home_assistant, messages
from edgekube.server.dashboards.mqtt.plan import plan_board
from edgekube.server.dashboards.mqtt.topics import DashboardTopics

TOP = Path(__file__).parents[2]
JSON_TYPES = {"NoneType": "null", "StrType": "string", "IntType": "integer", "BoolType": "boolean"}


def generate() -> dict[str, bytes]:
    """Return the content of the page, by path relative to the repository."""
    topics = {
        "fleet": _fields(messages.FleetState),
        "node": _fields(messages.NodeState),
        "node_example": _node_example(),
        "measurements": _fields(messages.NodeState, is_required=False),
        "workload": _fields(messages.WorkloadState),
        "volume": _fields(messages.VolumeState),
        "rollout": _fields(messages.RolloutState),
        "rollout_wave": _fields(messages.RolloutWave),
        "rollout_node": _fields(messages.RolloutNode),
        "result": _fields(messages.CommandResult),
        "refusals": _reasons(messages.Refusal),
        "faults": _reasons(messages.Fault),
        "fleet_entities": _entities(home_assistant.FLEET_STATES),
        "node_entities": _entities(home_assistant.BOARD_STATES | home_assistant.BOARD_MEASUREMENTS),
        "volume_entities": _entities(home_assistant.VOLUME_STATES),
        "rollout_entities": _entities(home_assistant.ROLLOUT_STATES),
        "workload_entities": _entities(home_assistant.WORKLOAD_STATES),
    }
    template = Template(Path(__file__).with_name("mqtt-topics.md.in").read_text())
    return {"docs/reference/mqtt-topics.md": template.substitute(topics).encode()}


def _node_example() -> str:
    """Return the state that the server publishes for a node with a weak power supply."""
    since = "2026-01-31T12:00:00Z"
    problem = Problem(
        reason="UnderVoltage", message="", subject=Subject.node("pi2"), values={"supply": "5.1 V and 3 A"}
    )
    board = Board(
        metadata=meta_v1.ObjectMeta(name="pi2"),
        status="Ready",
        since=since,
        health="Warning",
        problems=(problem,),
    )
    published = plan_board(
        board, DashboardTopics("edgekube"), problems=ProblemList([ListedProblem.of(problem)])
    )
    return json.dumps(json.loads(published["edgekube/edgekube/node/pi2/state"]), indent=2)


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def _descriptions(kind: type) -> dict[str, str]:
    """Return the docstring of each attribute of a class. Python does not keep them at run time."""
    (definition,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(definition, ast.ClassDef)
    return {
        re.split(r"\W", ast.unparse(attribute))[0]: " ".join(ast.literal_eval(text.value).split())
        for attribute, text in pairwise(definition.body)
        if isinstance(text, ast.Expr)
    }


def _fields(payload: type[msgspec.Struct], *, is_required: bool = True) -> str:
    texts = _descriptions(payload.__bases__[0]) | _descriptions(payload)
    info = msgspec.inspect.type_info(payload)
    assert isinstance(info, msgspec.inspect.StructType)
    fields = (each for each in info.fields if each.required == is_required)
    return _table(
        ("Field", "Type", "Meaning"),
        ((f"`{each.encode_name}`", _json_type(each.type), texts[each.name]) for each in fields),
    )


def _json_type(info: msgspec.inspect.Type) -> str:
    match info:
        case msgspec.inspect.LiteralType():
            return ", ".join(f"`{each}`" for each in info.values)
        case msgspec.inspect.UnionType():
            return " or ".join(map(_json_type, info.types))
        case msgspec.inspect.VarTupleType():
            return f"array of {JSON_TYPES.get(type(info.item_type).__name__, 'object')}s"
    return JSON_TYPES[type(info).__name__]


def _reasons(reasons: type[StrEnum]) -> str:
    texts = _descriptions(reasons)
    return _table(("Reason", "Meaning"), ((f"`{each}`", texts[each.name]) for each in reasons))


def _entities(entities: Mapping[str, Any]) -> str:
    return ", ".join(each["name"] for each in entities.values())


if __name__ == "__main__":
    for path, content in generate().items():
        (TOP / path).write_bytes(content)
