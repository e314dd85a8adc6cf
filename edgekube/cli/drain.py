"""`edgekube cordon`, `uncordon` and `drain`: take a node out of service, as kubectl does, on boards that have none."""

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from edgekube.api.errors import Conflict, NotFound, TooManyRequests
from edgekube.cli.parsing import UsageError, deadline_after, timeout
from edgekube.cli.session import Session, open_server_session

Pod = dict[str, Any]
POLL_SECONDS = 0.5
MIRROR = "kubernetes.io/config.mirror"


def _controller_kind(pod: Pod) -> str:
    owners = pod["metadata"].get("ownerReferences") or ()
    return next((owner["kind"] for owner in owners if owner.get("controller")), "")


def _has_empty_dir(pod: Pod) -> bool:
    volumes = pod["spec"].get("volumes") or ()
    return _controller_kind(pod) != "DaemonSet" and any("emptyDir" in volume for volume in volumes)


class DrainFilter(NamedTuple):
    """Running pods that stop a drain unless a flag is given."""

    flag: str
    pods: str
    matches: Callable[[Pod], bool]


FILTERS = (
    DrainFilter("ignore-daemonsets", "DaemonSet-managed Pods", lambda pod: _controller_kind(pod) == "DaemonSet"),
    DrainFilter("delete-emptydir-data", "Pods with local storage", _has_empty_dir),
    DrainFilter("force", "Pods that declare no controller", lambda pod: not _controller_kind(pod)),
)  # fmt: skip


def add_cordon(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `cordon` and `uncordon`."""
    parser.add_argument("node", nargs="+", metavar="NODE", type=lambda word: word.rpartition("/")[2])


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `drain`."""
    add_cordon(parser)
    for each in FILTERS:
        parser.add_argument(f"--{each.flag}", action="store_true", help=f"go on if there are {each.pods}")
    parser.add_argument(
        "--timeout", type=timeout, default="0", metavar="DURATION", help="how long to wait; 0: no limit"
    )


def run_cordon(options: argparse.Namespace) -> int:
    """Mark nodes as unschedulable."""
    with open_server_session(options) as session:
        _set_unschedulable(session, options.node, wanted=True)
    return 0


def run_uncordon(options: argparse.Namespace) -> int:
    """Mark nodes as schedulable."""
    with open_server_session(options) as session:
        _set_unschedulable(session, options.node, wanted=False)
    return 0


def run(options: argparse.Namespace) -> int:
    """Cordon nodes, evict their pods as disruption budgets allow, and wait until they are gone."""
    deadline = deadline_after(options.timeout)
    filters = [each for each in FILTERS if not getattr(options, each.flag.replace("-", "_"))]
    with open_server_session(options) as session:
        _set_unschedulable(session, options.node, wanted=True)
        for node in options.node:
            _drain(session, node, pods=plan(_pods_on(session, node), filters), deadline=deadline)
            print(f"node/{node} drained")
    return 0


def plan(pods: Sequence[Pod], filters: Sequence[DrainFilter]) -> list[Pod]:
    """Return the pods to evict; raises UsageError with those that a filter keeps."""
    pods = [pod for pod in pods if MIRROR not in (pod["metadata"].get("annotations") or {})]
    running = [pod for pod in pods if pod.get("status", {}).get("phase") not in {"Succeeded", "Failed"}]
    refusals = [
        f"cannot delete {each.pods} (use --{each.flag} to override): {names}"
        for each in filters
        if (names := ", ".join(map(_name, filter(each.matches, running))))
    ]
    if refusals:
        raise UsageError("\n".join(refusals))
    return [pod for pod in pods if _controller_kind(pod) != "DaemonSet"]


def _drain(session: Session, node: str, *, pods: Sequence[Pod], deadline: float) -> None:
    refusals: dict[str, str] = {}
    for pod in pods:
        print(f"evicting pod {_name(pod)}", flush=True)
    while pods:
        if refusals and time.monotonic() > deadline:
            left = "".join(f"\n  {name}: {refusals.get(name) or 'terminating'}" for name in map(_name, pods))
            raise UsageError(f'node "{node}" was not drained in time, and stays cordoned:{left}')
        for pod in pods:
            refusal = "" if pod["metadata"].get("deletionTimestamp") else _evict(session, pod)
            if refusal and refusal != refusals.get(_name(pod)):
                print(f"error when evicting pod {_name(pod)} (will retry): {refusal}", file=sys.stderr)
            refusals[_name(pod)] = refusal
        time.sleep(POLL_SECONDS)
        present = {pod["metadata"]["uid"]: pod for pod in _pods_on(session, node)}
        for meta in (pod["metadata"] for pod in pods):
            if meta["uid"] not in present:
                print(f"pod/{meta['name']} evicted", flush=True)
        pods = [present[uid] for pod in pods if (uid := pod["metadata"]["uid"]) in present]


def _evict(session: Session, pod: Pod) -> str:
    """Ask for an eviction; return why it is refused for now, "" if it is not."""
    namespace, name, uid = (pod["metadata"][field] for field in ("namespace", "name", "uid"))
    body = {
        "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"namespace": namespace, "name": name},
        # A StatefulSet's next pod has the same name, maybe on another node.
        "deleteOptions": {"preconditions": {"uid": uid}},
    }  # fmt: skip
    try:
        session.client.send("POST", session.pods.path(namespace, name, "eviction"), body)
    except TooManyRequests as error:
        return error.message
    except (NotFound, Conflict):
        pass
    return ""


def _set_unschedulable(session: Session, nodes: Sequence[str], *, wanted: bool) -> None:
    for ref in session.objects(["nodes", *nodes]):
        already = bool(session.get(session.path(ref)).get("spec", {}).get("unschedulable")) == wanted
        if not already:
            session.patch(
                ref, {"spec": {"unschedulable": wanted or None}}, kind="application/merge-patch+json"
            )
        print(f"{ref} {'already ' if already else ''}{'cordoned' if wanted else 'uncordoned'}", flush=True)


def _pods_on(session: Session, node: str) -> list[Pod]:
    return list(session.get(session.pods.path(""), fieldSelector=f"spec.nodeName={node}")["items"])


def _name(pod: Pod) -> str:
    return f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
