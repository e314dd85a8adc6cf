"""Compares what a client observed during the same sequence on kube-apiserver and on edgekube."""

import json
import re
from typing import Any, NamedTuple

from tests.system.kubernetes.validation.known_differences import (
    DIVERGING_WRITES,
    LOST_OWNERS,
    NOT_ESTABLISHED,
    OWNERS_AFTER_SCALING,
    SEQUENCE_DIFFERENCES,
    matches,
)
from tests.system.kubernetes.validation.sequence_runner import Observation
from tests.system.kubernetes.validation.sequences import APPLY

ABSENT = "<absent>"
UNPREDICTABLE = frozenset(
    {
        "uid",
        "resourceVersion",
        "creationTimestamp",
        "deletionTimestamp",
        "lastTransitionTime",
        "clientConfig",
    }
)
OBJECTS = re.compile(r"/apis/[^/]+\.example\.com/[^/]+/.+")
GROUP_VERSION = re.compile(r"/apis/[^/]+/[^/]+")


class Difference(NamedTuple):
    field: str
    expected: Any
    found: Any
    kubernetes: Observation
    edgekube: Observation

    def __str__(self):
        step = self.kubernetes.step
        values = f"{json.dumps(self.expected)} != {json.dumps(self.found)}"
        return f"{step.method} {step.path} {self.field}: {values} {self.kubernetes.body.get('message', '')}"


def compare(kubernetes, edgekube):
    """Yield the differences without a known reason for each pair of observations that can be compared."""
    yield from _compare_definitions(_of_definitions(kubernetes), _of_definitions(edgekube))
    yield from _compare_objects(_of_objects(kubernetes), _of_objects(edgekube))


def _of_objects(observations):
    return [each for each in observations if OBJECTS.fullmatch(each.step.path)]


def _of_definitions(observations):
    # kube-apiserver also lists the versions of a CRD that is not established. Their documents are omitted.
    is_served = {}
    for each in observations:
        path = each.step.path
        if GROUP_VERSION.fullmatch(path):
            is_served[path] = each.code == 200
        if not OBJECTS.fullmatch(path) and is_served.get(path.removeprefix("/openapi/v3"), True):
            yield each


def _compare_definitions(kubernetes, edgekube):
    is_established = True
    for expected, found in zip(kubernetes, edgekube, strict=False):
        if (expected.step.method == "DELETE") != (found.step.method == "DELETE"):
            # Only one server removed the objects' finalizers. The comparison of the objects covers that.
            return
        if expected.step.path == "definitions":
            is_established = "NotAccepted" not in json.dumps(expected.body)
        differences = _differences(expected, found)
        yield [each for each in differences if is_established or not matches(NOT_ESTABLISHED, str(each))]


def _compare_objects(kubernetes, edgekube):
    """Compare the requests for objects, until a defect of kube-apiserver makes the objects differ."""
    has_same_owners = True
    has_scaled = False
    for expected, found in zip(kubernetes, edgekube, strict=False):
        differences = _differences(expected, found)
        text = "\n".join(map(str, differences))
        is_apply = expected.step.content_type == APPLY
        if matches(LOST_OWNERS, text) or (has_scaled and matches(OWNERS_AFTER_SCALING, text)):
            has_same_owners = False
        if matches(DIVERGING_WRITES, text) or (
            is_apply and not has_same_owners and _without_owners(differences)
        ):
            if "dryRun" not in expected.step.query and min(expected.code, found.code) < 300:
                return
            continue
        has_scaled |= expected.step.method != "GET" and expected.body.get("kind") == "Scale"
        yield differences if has_same_owners else _without_owners(differences)


def _without_owners(differences):
    """Omit managed fields, and the number of watch events, because a change of owners is an event too."""
    return [each for each in differences if "managedFields" not in each.field and each.field != ".events"]


def _differences(expected, found):
    if expected.code != found.code:
        values = [("code", expected.code, found.code)]
    elif not expected.body:
        # For an unknown path, kube-apiserver responds with plain text instead of a Status.
        values = []
    elif len(expected.body.get("events", ())) > len(found.body.get("events", ())):
        # kube-apiserver also stores some writes that change only the time of a field manager.
        values = _different_values(_distinct_events(expected), _distinct_events(found), path=".events")
    else:
        values = _different_values(_comparable(expected), _comparable(found), path="")
    differences = [Difference(*each, expected, found) for each in values]
    return [each for each in differences if not matches(SEQUENCE_DIFFERENCES, str(each))]


def _distinct_events(observation):
    objects = [
        (event["type"] == "DELETED", event["object"]) for event in _normalized(observation.body["events"])
    ]
    return [list(each) for index, each in enumerate(objects) if each not in objects[:index]]


def _comparable(observation):
    body = _normalized(observation.body)
    if body.get("details", {}).get("causes") and observation.code != 500:
        # The message repeats the causes in no fixed order.
        body["message"] = body["message"].partition(":")[0]
    return {"warnings": sorted(observation.warnings), **body}


def _normalized(value, name=""):
    """Replace the values and the orders that differ between two runs on kube-apiserver itself."""
    if name in UNPREDICTABLE and value:
        return "<set>"
    if isinstance(value, dict):
        return {key: _normalized(inner, key) for key, inner in value.items()}
    if not isinstance(value, list):
        return "<age>" if isinstance(value, str) and re.fullmatch(r"(\d+[ms])+", value) else value
    items = [_normalized(item) for item in value]
    match name:
        case "managedFields":
            keys = ("manager", "operation", "apiVersion", "subresource")
            return {
                "<" + " ".join(item.get(key, "") for key in keys) + ">": item | {"time": None}
                for item in items
            }
        case "resources":
            return {f"<{item.get('name') or item['resource']}>": item for item in items}
        case "causes":
            return sorted(items, key=lambda item: (item.get("field", ""), item.get("message", "")))
        case "verbs":
            return sorted(items)
    return items


def _different_values(expected, found, *, path):
    if isinstance(expected, dict) and isinstance(found, dict):
        for key in sorted(expected.keys() | found.keys()):
            yield from _different_values(
                expected.get(key, ABSENT), found.get(key, ABSENT), path=f"{path}.{key}"
            )
    elif isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        for pair in zip(expected, found, strict=True):
            yield from _different_values(*pair, path=f"{path}[]")
    elif expected != found:
        yield path, expected, found
