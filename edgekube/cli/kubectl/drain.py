"""Implement the built-in `cordon`, `uncordon` and `drain`, which run without kubectl.

The Ansible playbooks use them on a server. The rules and messages follow `pkg/drain` of kubectl.
"""

import argparse
import math
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from edgekube.api.errors import (
    Conflict,
    Forbidden,
    NotFound,
    StatusError,
    TooManyRequests,
    is_namespace_terminating,
)
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.cli.names import node_name
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.cli.progress import poll
from edgekube.cli.session import Session
from edgekube.cli.terminal import warn
from edgekube.client.errors import Unreachable

Pod = dict[str, Any]
POLL_SECONDS = 0.5


class Verdict(NamedTuple):
    """The decision whether `drain` evicts one pod.

    `refusal` is the reason why the pod prevents the drain, or "". If any pod has a refusal, nothing is
    evicted from that node.
    """

    evict: bool = False
    warning: str = ""
    refusal: str = ""


def add_cordon(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube cordon` and add its arguments."""
    describe(
        parser,
        """
        The node gets no new pods. Its existing pods keep running.
        """,
        examples="""
        # Keep new pods off a node
        edgekube cordon pi2
        """,
    )
    _add_nodes(parser)


def add_uncordon(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube uncordon` and add its arguments."""
    describe(
        parser,
        """
        The node can get new pods again. Pods that were evicted do not move back by themselves.
        """,
        examples="""
        # Use a node again after maintenance
        edgekube uncordon pi2
        """,
    )
    _add_nodes(parser)


def _add_nodes(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("node", nargs="+", metavar="NODE", type=node_name, help="the names of the nodes")


def add(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `drain` to `parser`."""
    describe(
        parser,
        """
        The command cordons the node, evicts its pods as their disruption budgets allow, and waits until
        they are gone. Run `edgekube uncordon` after the maintenance.
        """,
        examples="""
        # Drain a node
        edgekube drain pi2 --ignore-daemonsets

        # Also evict pods with emptyDir volumes, and stop waiting after five minutes
        edgekube drain pi2 --ignore-daemonsets --delete-emptydir-data --timeout 5m
        """,
    )
    _add_nodes(parser)
    parser.add_argument(
        "--ignore-daemonsets", action="store_true", help="leave the pods of DaemonSets running"
    )
    parser.add_argument(
        "--delete-emptydir-data", action="store_true", help="also evict pods whose emptyDir data will be lost"
    )
    parser.add_argument("--force", action="store_true", help="also evict pods that have no controller")
    add_duration(
        parser,
        "--timeout",
        default="0",
        text="how long to wait for each node to be drained (default: no limit)",
    )


def run_cordon(session: Session, options: argparse.Namespace) -> None:
    """Mark nodes as unschedulable."""
    _set_unschedulable(session, options.node, unschedulable=True)


def run_uncordon(session: Session, options: argparse.Namespace) -> None:
    """Mark nodes as schedulable."""
    _set_unschedulable(session, options.node, unschedulable=False)


def run(session: Session, options: argparse.Namespace) -> None:
    """Cordon the nodes and evict their pods.

    Like kubectl, continue with the next node after an error.
    """
    errors = []
    _set_unschedulable(session, options.node, unschedulable=True)
    for node in options.node:
        try:
            pods = _pods_to_evict(session, node, options=options)
            _evict_all(session, node, pods=pods, seconds=options.timeout or math.inf)
        except (UsageError, StatusError, Unreachable) as error:
            errors.append(UsageError(f'unable to drain node "{node}", which stays cordoned:\n{error}'))
        else:
            print(f"node/{node} drained", flush=True)
    if errors:
        raise ExceptionGroup("drain failed", errors)


def plan(pod: Pod, options: argparse.Namespace, *, orphaned: bool) -> Verdict:
    """Decide whether a drain evicts a pod, skips it or must stop.

    Args:
        pod: The Pod object.
        options: The parsed flags of `drain`.
        orphaned: True if the pod belongs to a DaemonSet that no longer exists.
    """
    if MIRROR_ANNOTATION in (pod["metadata"].get("annotations") or {}):
        return Verdict()
    if pod.get("status", {}).get("phase") in TERMINAL_PHASES:
        return Verdict(evict=True)
    if _daemon_set_of(pod) and not orphaned:
        ignored = Verdict(warning="ignoring DaemonSet-managed Pods")
        refused = Verdict(refusal="DaemonSet-managed Pods (use --ignore-daemonsets to ignore)")
        return ignored if options.ignore_daemonsets else refused
    warning = ""
    if any("emptyDir" in volume for volume in pod["spec"].get("volumes") or ()):
        if not options.delete_emptydir_data:
            return Verdict(refusal="Pods with local storage (use --delete-emptydir-data to override)")
        warning = "deleting Pods with local storage"
    if orphaned or not _controller_of(pod):
        if not options.force:
            return Verdict(refusal="Pods that declare no controller (use --force to override)")
        warning = "deleting Pods that declare no controller"
    return Verdict(evict=True, warning=warning)


def _controller_of(pod: Pod) -> dict[str, Any]:
    owners = pod["metadata"].get("ownerReferences") or ()
    return next((owner for owner in owners if owner.get("controller")), {})


def _daemon_set_of(pod: Pod) -> str:
    owner = _controller_of(pod)
    return owner["name"] if (owner.get("apiVersion"), owner.get("kind")) == ("apps/v1", "DaemonSet") else ""


def _is_orphaned(session: Session, pod: Pod) -> bool:
    if name := _daemon_set_of(pod):
        try:
            session.get(f"/apis/apps/v1/namespaces/{pod['metadata']['namespace']}/daemonsets/{name}")
        except NotFound:
            return True
    return False


def _pods_to_evict(session: Session, node: str, *, options: argparse.Namespace) -> list[Pod]:
    """Return the pods to evict and print warnings about them.

    Raises:
        UsageError: A pod can be evicted or skipped only with a flag that was not given.
    """
    groups: dict[Verdict, list[Pod]] = {}
    for pod in _pods_on(session, node):
        groups.setdefault(plan(pod, options, orphaned=_is_orphaned(session, pod)), []).append(pod)
    names = {verdict: ", ".join(map(_name, pods)) for verdict, pods in groups.items()}
    if refusals := [f"cannot delete {each.refusal}: {names[each]}" for each in groups if each.refusal]:
        raise UsageError("\n".join(refusals))
    if warnings := [f"{each.warning}: {names[each]}" for each in groups if each.warning]:
        warn("; ".join(warnings))
    return [pod for verdict, pods in groups.items() if verdict.evict for pod in pods]


def _evict_all(session: Session, node: str, *, pods: Sequence[Pod], seconds: float) -> None:
    """Evict pods as their disruption budgets allow, and wait up to `seconds` until they are gone."""
    refusals: dict[str, str] = {}
    for pod in pods:
        print(f"evicting pod {_name(pod)}", flush=True)
    for attempt in poll(seconds, interval=POLL_SECONDS, announce=True):
        with attempt:
            for pod in pods:
                refusal = "" if pod["metadata"].get("deletionTimestamp") else _evict(session, pod)
                if refusal and refusal != refusals.get(_name(pod)):
                    print(f"error when evicting pod {_name(pod)} (will retry): {refusal}", file=sys.stderr)
                refusals[_name(pod)] = refusal
            present = {pod["metadata"]["uid"]: pod for pod in _pods_on(session, node)}
            for meta in (pod["metadata"] for pod in pods):
                if meta["uid"] not in present:
                    print(f"pod/{meta['name']} evicted", flush=True)
            pods = [present[uid] for pod in pods if (uid := pod["metadata"]["uid"]) in present]
            if not pods:
                return
    remaining = "".join(f"\n  {name}: {refusals[name] or 'terminating'}" for name in map(_name, pods))
    raise UsageError(f"the timeout expired before these pods were gone:{remaining}")


def _evict(session: Session, pod: Pod) -> str:
    """Request an eviction. Return the reason for a temporary refusal, or "" on success."""
    namespace, name, uid = (pod["metadata"][field] for field in ("namespace", "name", "uid"))
    body = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"namespace": namespace, "name": name},
        # The replacement of a StatefulSet pod has the same name and must not be evicted.
        "deleteOptions": {"preconditions": {"uid": uid}},
    }
    try:
        session.client.send("POST", session.pods.path(namespace, name, "eviction"), body)
    except TooManyRequests as error:
        return error.message
    except Forbidden as error:
        # The namespace controller is about to delete the pod.
        if not is_namespace_terminating(error):
            raise
        return error.message
    except (NotFound, Conflict):
        pass
    return ""


def _set_unschedulable(session: Session, nodes: Sequence[str], *, unschedulable: bool) -> None:
    for ref in session.refs(["nodes", *nodes]):
        already = bool(session.get(session.path(ref)).get("spec", {}).get("unschedulable")) == unschedulable
        if not already:
            patch = {"spec": {"unschedulable": unschedulable or None}}
            session.patch(session.path(ref), patch)
        print(
            f"{ref} {'already ' if already else ''}{'cordoned' if unschedulable else 'uncordoned'}",
            flush=True,
        )


def _pods_on(session: Session, node: str) -> list[Pod]:
    return list(session.get(session.pods.path(""), fieldSelector=f"spec.nodeName={node}")["items"])


def _name(pod: Pod) -> str:
    return f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
