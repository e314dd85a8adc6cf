"""What `edgekube describe` shows of other objects: a Service's endpoints, a node's pods, who uses a claim."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any

from edgekube.api.errors import Forbidden
from edgekube.cli.describe_lines import indented, pair
from edgekube.cli.output import plain_table
from edgekube.cli.session import Session

Tree = Mapping[str, Any]
SHOWN = 3
"""Endpoints of a port that are written out, as kubectl's."""


def lines_of(session: Session, kind: str, tree: Tree) -> Iterator[str]:
    """Yield the lines for an object of a core kind; who may not see the others is told so."""
    if kind not in RELATED:
        return
    title, path_of, query, lines = RELATED[kind]
    meta = tree["metadata"]
    path = path_of.format(namespace=meta.get("namespace", ""))
    try:
        items = session.get(path, **{name: text.format(name=meta["name"]) for name, text in query.items()})
    except Forbidden:
        yield pair(title, "<you may not see them>")
        return
    yield from lines(tree, items["items"])


def endpoints(_service: Tree, slices: Sequence[Tree]) -> Iterator[str]:
    """Yield the ready endpoints of each port."""
    found: dict[str, list[str]] = {}
    for each in slices:
        ready = [
            one for one in each.get("endpoints") or () if (one.get("conditions") or {}).get("ready", True)
        ]
        hosts = [address for one in ready for address in one["addresses"]]
        for port in each.get("ports") or ():
            places = [
                f"[{host}]:{port['port']}" if ":" in host else f"{host}:{port['port']}" for host in hosts
            ]
            found.setdefault(port.get("name") or "", []).extend(places)
    texts = {name: _shortened(places) for name, places in found.items() if places}
    if len(texts) < 2:
        yield pair("Endpoints", next(iter(texts.values()), "<none>"))
        return
    yield "Endpoints:"
    yield from (f"  {name}: {text}" for name, text in texts.items())


def _shortened(places: Sequence[str]) -> str:
    more = len(places) - SHOWN
    return ",".join(places[:SHOWN]) + (f" + {more} more..." if more > 0 else "")


def pods_of_node(node: Tree, pods: Sequence[Tree]) -> Iterator[str]:
    """Yield the pods that hold resources of a node, and what they hold together, with parts of what there is."""
    from edgekube.api import pod_resources  # noqa: PLC0415 - only nodes need it

    room = pod_resources.amounts((node.get("status") or {}).get("allocatable"))

    def cell(held: Mapping[str, Any], name: str) -> str:
        amount, most = held.get(name, Decimal(0)), room.get(name)
        text = pod_resources.text(amount, "Mi" if name == "memory" else "")
        return f"{text} ({100 * amount // most}%)" if most else text

    rows = []
    total: tuple[pod_resources.Amounts, pod_resources.Amounts] = {}, {}
    for pod in pods:
        held = pod_resources.of_pod(pod["spec"], "requests"), pod_resources.of_pod(pod["spec"], "limits")
        total = pod_resources.plus(total[0], held[0]), pod_resources.plus(total[1], held[1])
        cells = [cell(side, name) for name in ("cpu", "memory") for side in held]
        rows.append([pod["metadata"]["namespace"], pod["metadata"]["name"], *cells])
    yield f"Non-terminated Pods: ({len(rows)} in total)"
    header = ["Namespace", "Name", "CPU Requests", "CPU Limits", "Memory Requests", "Memory Limits"]
    yield from indented(plain_table(header, rows))
    yield "Allocated resources:"
    sums = [[name, *(cell(side, name) for side in total)] for name in ("cpu", "memory")]
    yield from indented(plain_table(["Resource", "Requests", "Limits"], sums))


def users_of_claim(claim: Tree, pods: Sequence[Tree]) -> Iterator[str]:
    """Yield the pods that mount a claim."""
    name = claim["metadata"]["name"]
    users = [
        pod["metadata"]["name"]
        for pod in pods
        for volume in pod["spec"].get("volumes") or ()
        if (volume.get("persistentVolumeClaim") or {}).get("claimName") == name
    ]
    yield pair("Used By", ", ".join(users) or "<none>")


Lines = Callable[[Tree, Sequence[Tree]], Iterator[str]]
RELATED: Mapping[str, tuple[str, str, Mapping[str, str], Lines]] = {
    "Service": (
        "Endpoints", "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices",
        {"labelSelector": "kubernetes.io/service-name={name}"}, endpoints,
    ),
    "Node": (
        "Non-terminated Pods", "/api/v1/pods",
        {"fieldSelector": "spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed"}, pods_of_node,
    ),
    "PersistentVolumeClaim": ("Used By", "/api/v1/namespaces/{namespace}/pods", {}, users_of_claim),
}  # fmt: skip
"""By kind: the title, the list of the other objects, its query, and what makes lines of them."""
