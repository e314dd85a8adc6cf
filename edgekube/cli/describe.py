"""`edgekube describe`: one object for people, with its events, as terse as kubectl's."""

import argparse
import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from edgekube.cli import describe_pod, describe_related
from edgekube.cli.describe_lines import conditions, header_of, indented, pair
from edgekube.cli.output import plain_table
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import ResourceRef, Session, open_session
from edgekube.cli.terminal import escape_controls

HIDDEN = frozenset({
    "managedFields", "resourceVersion", "uid", "generation", "selfLink", "creationTimestamp", "observedGeneration",
    "hostIPs", "podIPs", "clusterIPs", "ipFamilies", "images", "terminationMessagePath", "daemonEndpoints",
    "collisionCount", "heritage",
})  # fmt: skip
"""Fields that say nothing to people, or say again what stands beside them."""
DEFAULTS: Mapping[str, Any] = {
    "dnsPolicy": "ClusterFirst", "enableServiceLinks": True, "imagePullPolicy": "IfNotPresent", "internalTrafficPolicy": "Cluster",
    "ipFamilyPolicy": "SingleStack", "preemptionPolicy": "PreemptLowerPriority", "priority": 0, "progressDeadlineSeconds": 600,
    "protocol": "TCP", "restartPolicy": "Always", "revisionHistoryLimit": 10, "schedulerName": "default-scheduler",
    "serviceAccount": "default", "serviceAccountName": "default", "sessionAffinity": "None",
    "terminationGracePeriodSeconds": 30, "terminationMessagePolicy": "File", "unavailableReplicas": 0,
}  # fmt: skip
"""Values that the server fills in; only others are worth a line."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("what", nargs="+", metavar="TYPE [NAME ...] | TYPE/NAME")
    parser.add_argument("-l", "--selector", default="", help="a label selector, e.g. app=web")


def run(options: argparse.Namespace) -> int:
    """Print details of every object that is named."""
    with open_session(options) as session:
        found = 0
        for ref in session.refs(options.what):
            for tree in _trees(session, ref, options.selector):
                print("\n\n" * bool(found) + escape_controls(render(tree, ref.resource.kind)), end="")
                if ref.resource.api_version == "v1":
                    for line in describe_related.lines_of(session, ref.resource.kind, tree):
                        print(escape_controls(line))
                print(_events(session, tree), end="")
                found += 1
        if not found:
            raise UsageError(f"No resources found in {session.namespace} namespace.")
    return 0


def _trees(session: Session, ref: ResourceRef, selector: str) -> Sequence[dict[str, Any]]:
    if ref.name:
        return [session.get(session.path(ref))]
    query = {"labelSelector": selector} if selector else {}
    items: Sequence[dict[str, Any]] = session.get(session.path(ref), **query)["items"]
    return items


CHOSEN_KEYS = frozenset({
    "data", "stringData", "binaryData", "matchLabels", "selector", "labels", "annotations", "nodeSelector",
})  # fmt: skip
"""Mappings whose keys are people's."""


def render(tree: Mapping[str, Any], kind: str) -> str:
    """Return the object as aligned `Name: value` lines, secrets' values left out."""
    if kind == "Pod":
        return "".join(line + "\n" for line in describe_pod.lines_of(tree))
    lines = list(header_of(tree))
    body = {name: value for name, value in tree.items() if name not in {"metadata", "apiVersion", "kind"}}
    if kind == "Secret":
        data = tree.get("data") or {}
        body["data"] = {name: f"{len(value) * 3 // 4} bytes" for name, value in data.items()}
    for name, value in body.items():
        lines += _field(name, value, 0)
    return "".join(line + "\n" for line in lines)


def _field(name: str, value: Any, depth: int) -> Iterator[str]:
    if name in HIDDEN or value in (None, {}, [], "") or (name in DEFAULTS and value == DEFAULTS[name]):
        return
    if name == "conditions" and isinstance(value, list):
        yield from (f"{'  ' * depth}{line}" for line in conditions(value))
        return
    title = "  " * depth + _title(name) + ":"
    if isinstance(value, dict):
        inner = [line for key, each in value.items() for line in _entry(name, key, each, depth + 1)]
        if inner:
            yield title
            yield from inner
    elif isinstance(value, list) and all(isinstance(item, dict) for item in value):
        yield title
        for item in value:
            lines = [line for key, inner in item.items() for line in _field(key, inner, depth + 2)]
            if lines:
                yield "  " * (depth + 1) + "- " + lines[0].lstrip()
                yield from lines[1:]
    elif isinstance(value, list):
        yield f"{title} {', '.join(map(_text, value))}"
    else:
        yield f"{title} {_text(value)}"


def _entry(parent: str, key: str, value: Any, depth: int) -> Iterator[str]:
    """Yield a member of a mapping; keys that people chose stay as they are."""
    if parent in CHOSEN_KEYS and not isinstance(value, dict | list):
        yield f"{'  ' * depth}{key}: {_text(value)}"
    else:
        yield from _field(key, value, depth)


def _title(name: str) -> str:
    words = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", " ", name)
    return words[:1].upper() + words[1:]


def _text(value: Any) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _events(session: Session, tree: Mapping[str, Any]) -> str:
    meta = tree["metadata"]
    path = f"/api/v1/namespaces/{meta.get('namespace') or 'default'}/events"
    items = session.get(path, fieldSelector=f"involvedObject.uid={meta['uid']}")["items"]
    if not items:
        return pair("Events", "<none>") + "\n"
    now = datetime.now(UTC)
    items.sort(key=_last_seen)
    rows = [
        [each.get("type", ""), each.get("reason", ""), _age(now, each), _source(each), each.get("message", "").strip()]
        for each in items
    ]  # fmt: skip
    table = plain_table(["Type", "Reason", "Age", "From", "Message"], rows)
    return "Events:\n" + "".join(f"{line}\n" for line in indented(table))


def _source(event: Mapping[str, Any]) -> str:
    return str((event.get("source") or {}).get("component") or event.get("reportingComponent", ""))


def _last_seen(event: Mapping[str, Any]) -> str:
    return str(
        event.get("lastTimestamp") or event.get("eventTime") or event["metadata"].get("creationTimestamp", "")
    )


def _age(now: datetime, event: Mapping[str, Any]) -> str:
    count = event.get("count") or 1
    times = f" (x{count})" if count > 1 else ""
    try:
        seconds = int((now - datetime.fromisoformat(_last_seen(event))).total_seconds())
    except ValueError:
        return "<unknown>"
    for size, unit in ((86400, "d"), (3600, "h"), (60, "m")):
        if seconds >= 2 * size:
            return f"{seconds // size}{unit}{times}"
    return f"{max(seconds, 0)}s{times}"
