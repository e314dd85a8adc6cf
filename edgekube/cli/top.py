"""`edgekube top`: display the CPU and memory use of nodes, pods or containers, and what boards spend."""

import argparse
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from edgekube.api.errors import NotFound, ServiceUnavailable
from edgekube.cli.output import plain_table, print_table
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import Session, open_session

METRICS = "/apis/metrics.k8s.io/v1beta1"
UNKNOWN = "<unknown>"
BOARD_COLUMNS = {
    "CPU(%)": ("cpuPercent", "%"), "MEMORY(%)": ("memoryPercent", "%"), "DISK(%)": ("diskPercent", "%"),
    "TEMP": ("temperatureCelsius", "C"), "NETWORK": ("networkKbps", "kbit/s"),
    "WEAR": ("flashWearPercent", "%"),
}  # fmt: skip
"""Field of a Board's usage, and its unit."""


class Usage(NamedTuple):
    """What one line is about, and what that uses: milli-CPUs and bytes."""

    names: tuple[str, ...]
    cpu: int
    memory: int


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("what", choices=("nodes", "node", "no", "pods", "pod", "po", "boards", "board"))
    parser.add_argument("name", nargs="?", default="", metavar="NAME", help="default: all")
    parser.add_argument("-A", "--all-namespaces", action="store_true", help="pods of every namespace")
    parser.add_argument("-l", "--selector", default="", help="a label selector, e.g. app=web")
    parser.add_argument("--containers", action="store_true", help="each container of the pods")
    parser.add_argument("--sort-by", choices=("cpu", "memory"), default="", help="the greatest first")
    parser.add_argument("--no-headers", action="store_true", help="print no header line")


def run(options: argparse.Namespace) -> int:
    """Print what nodes or pods use."""
    if options.name and (options.selector or options.all_namespaces):
        raise UsageError("a name goes with neither -l nor -A; use -n for its namespace")
    with open_session(options) as session:
        table = {"no": _nodes, "po": _pods, "bo": _boards}[options.what[:2]]
        header, rows = table(session, options)
        if not rows:
            spaces = options.all_namespaces or table is not _pods
            print(
                f"No resources found{'' if spaces else f' in {session.namespace} namespace.'}",
                file=sys.stderr,
            )
        elif options.no_headers:
            print(plain_table(rows[0], rows[1:]), end="")
        else:
            print_table(header, rows)
    return 0


def _nodes(session: Session, options: argparse.Namespace) -> tuple[list[str], list[list[str]]]:
    nodes = {
        each["metadata"]["name"]: each
        for each in _items(session, "/api/v1/nodes", options.name, options.selector)
    }
    # Metrics of nodes have no labels everywhere: the nodes are what a selector finds.
    usages = [
        _usage((each["metadata"]["name"],), [each["usage"]])
        for each in _metrics(session, f"{METRICS}/nodes", options.name)
        if each["metadata"]["name"] in nodes
    ]
    rows = []
    for usage in _ordered(usages, options.sort_by):
        status = nodes.pop(usage.names[0], {}).get("status") or {}
        rows.append(node_row(usage, status.get("allocatable") or {}))
    rows += [[name, *[UNKNOWN] * 4] for name in sorted(nodes)]
    return ["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"], rows


def _boards(session: Session, options: argparse.Namespace) -> tuple[list[str], list[list[str]]]:
    boards = [
        (each, each.get("usage", {}) if each["status"] in {"Ready", "NotReady"} else {})
        for each in _items(session, "/apis/edgekube.io/v1/boards", options.name, options.selector)
    ]
    boards.sort(key=lambda pair: -pair[1].get(f"{options.sort_by}Percent", 0))
    return ["NAME", *BOARD_COLUMNS, "DATA(today)", "WRITTEN(today)"], [
        [
            board["metadata"]["name"],
            *(
                f"{usage[field]}{unit}" if field in usage else UNKNOWN
                for field, unit in BOARD_COLUMNS.values()
            ),
            *(
                _spent(usage.get(f"{what}TodayBytes"), board.get(f"{what}BudgetBytes"))
                for what in ("data", "flash")
            ),
        ]
        for board, usage in boards
    ]


def _spent(used: int | None, budget: int | None) -> str:
    """Return `1.2MB`, or `1.2MB/50MB`."""
    return (UNKNOWN if used is None else f"{used / 1e6:.1f}MB") + (f"/{budget / 1e6:g}MB" if budget else "")


def node_row(usage: Usage, allocatable: Mapping[str, str]) -> list[str]:
    """Return a node's line, with the parts of what pods may have there."""
    from edgekube.api import quantity  # noqa: PLC0415 - only `top` computes

    cpu, memory = _amounts(usage)
    cpus = quantity.milli(allocatable.get("cpu", "0"))
    room = quantity.value(allocatable.get("memory", "0"))
    parts = [
        f"{100 * used // most}%" if most else UNKNOWN
        for used, most in ((usage.cpu, cpus), (usage.memory, room))
    ]
    return [*usage.names, cpu, parts[0], memory, parts[1]]


def _pods(session: Session, options: argparse.Namespace) -> tuple[list[str], list[list[str]]]:
    spaces = options.all_namespaces
    path = f"{METRICS}/pods" if spaces else f"{METRICS}/namespaces/{session.namespace}/pods"
    totals: list[Usage] = []
    parts: dict[tuple[str, ...], Sequence[Usage]] = {}
    for pod in _metrics(session, path, options.name, options.selector):
        meta = pod["metadata"]
        names = (*[meta["namespace"]] * spaces, meta["name"])
        totals.append(_usage(names, [each["usage"] for each in pod["containers"]]))
        parts[names] = [_usage((*names, each["name"]), [each["usage"]]) for each in pod["containers"]]
    usages = _ordered(totals, options.sort_by)
    if options.containers:
        usages = [part for pod in usages for part in _ordered(parts[pod.names], options.sort_by)]
    header = ["NAMESPACE"] * spaces + ["POD"] * options.containers + ["NAME", "CPU(cores)", "MEMORY(bytes)"]
    return header, [[*usage.names, *_amounts(usage)] for usage in usages]


def _metrics(session: Session, path: str, name: str, selector: str = "") -> Sequence[dict[str, Any]]:
    try:
        return _items(session, path, name, selector)
    except (NotFound, ServiceUnavailable) as error:
        what = f"of {name} " if name else ""
        raise UsageError(
            f"no metrics {what}yet: a node sends its first a few seconds after it joined"
        ) from error


def _items(session: Session, path: str, name: str, selector: str) -> Sequence[dict[str, Any]]:
    if name:
        return [session.get(f"{path}/{name}")]
    query = {"labelSelector": selector} if selector else {}
    items: Sequence[dict[str, Any]] = session.get(path, **query)["items"]
    return items


def _usage(names: tuple[str, ...], parts: Sequence[Mapping[str, str]]) -> Usage:
    from edgekube.api import quantity  # noqa: PLC0415

    cpu = sum(quantity.milli(part["cpu"]) for part in parts)
    return Usage(names, cpu, sum(quantity.value(part["memory"]) for part in parts))


def _ordered(usages: Sequence[Usage], by: str) -> Sequence[Usage]:
    """Return them by name, or the greatest first."""
    named = sorted(usages, key=lambda usage: usage.names)
    return sorted(named, key=lambda usage: -getattr(usage, by)) if by else named


def _amounts(usage: Usage) -> tuple[str, str]:
    return f"{usage.cpu}m", f"{usage.memory >> 20}Mi"
