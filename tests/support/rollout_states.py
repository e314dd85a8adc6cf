"""Builds a rollout from the revision "old" to the revision "new" in any state, without a cluster."""

import msgspec
from msgspec.structs import replace

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.host_changes import ANNOTATION, Change, Request
from edgekube.api.edge.pod_rollouts import InPlaceUpdate, MaintenanceWindow, PodUpdate, Replacement, encode
from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    NodeProgress,
    RolloutPolicySpec,
    StagedRollout,
    StagedRolloutSpec,
    StagedRolloutStatus,
    Wave,
)
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.controller_revisions import REVISION_LABEL
from edgekube.server.controllers.rollouts.health import observe_health
from edgekube.server.controllers.rollouts.observed import ObservedRollout
from edgekube.server.controllers.rollouts.workload import Workload
from tests.support.controllers.placement import ALLOCATABLE
from tests.support.pods import build_pod

TIME = "2026-01-01T00:00:00Z"
WINDOW = MaintenanceWindow(hours="02:00-03:00")
CANARY = (Wave(name="canary", nodes=1),)
TIMES = {"ready_timeout_seconds": 90, "min_ready_seconds": 10}
OFFLINE = {"ready": False}
FIRST_REVISION = {"phase": "Complete", "stable_revision": "new", "tested_revision": ""}
"""The stored status of a new workload, whose revision has no waves."""
NO_TRIALS = {"new_spec": {"schedulingGates": [{"name": "wait"}]}}
"""A change for which pods must be recreated."""


def _complete(state="Updated", node_reason="", **status):
    """Return a status whose waves are complete. It has the node barn, unless `state` is empty."""
    nodes = [{"name": "barn", "state": state, "reason": node_reason}] if state else []
    return {
        "phase": "Complete",
        "revision": "new",
        "testedRevision": "new",
        "needsPods": True,
        "configObstacle": "",
        "reason": "",
        "message": "It is stable.",
        "nodes": nodes,
        **status,
    }


COMPLETE_STATUSES = {
    "done": (_complete(), "Complete", "It is stable."),
    "works before its soak ends": (_complete("Updated", "Soaking", testedRevision=""), "Complete", "stable"),
    "crashed after it was ready": (_complete("Updated", "NotReady"), "Progressing", "node barn is not ready"),
    "pod has no node": (_complete(""), "Progressing", "does not run on any node"),
    "needs no pods": (_complete("", needsPods=False), "Complete", "It is stable."),
    "node is offline": (_complete("Offline"), "Complete", "It is stable."),
    "node is deferred": (_complete("Deferred"), "Complete", "It is stable."),
    "never worked offline": (_complete("Offline", testedRevision=""), "Progressing", "not run on any node"),
    "missing ConfigMap": (_complete(configObstacle="It is missing."), "Blocked", "It is missing."),
    "node catches up": (_complete("Downloading"), "Progressing", "Node barn is downloading."),
    "node cannot catch up": (_complete("Waiting", reason="Stalled"), "Blocked", "Node barn is waiting."),
    "failed while catching up": (_complete("Failed", reason="TooManyFailures"), "Failed", "It is stable."),
}
"""Statuses whose waves are complete, with the phase and a part of the message that each view must show."""


def node(name, *, ready=True, taints=(), boot_id="", conditions=(), **metadata):
    required = [each.encode_name for each in msgspec.structs.fields(core_v1.NodeSystemInfo) if each.required]
    status = {
        "allocatable": ALLOCATABLE,
        "nodeInfo": dict.fromkeys(required, "") | {"bootID": boot_id},
        "conditions": [{"type": "Ready", "status": "True" if ready else "Unknown"}, *conditions],
    }
    tree = {"metadata": {"name": name, **metadata}, "spec": {"taints": taints}, "status": status}
    return msgspec.convert(tree, core_v1.Node)


def pod(
    name,
    revision="old",
    *,
    ready=True,
    waiting="",
    restarts=0,
    conditions=(),
    spec=None,
    status=None,
    **metadata,
):
    """Return a pod whose node is the first letter of `name`. With a `waiting` reason, it is Pending."""
    if ready and not waiting:
        conditions = [*conditions, {"type": "Ready", "status": "True", "lastTransitionTime": TIME}]
    container = {
        "name": "main",
        "restartCount": restarts,
        "image": "",
        "imageID": "",
        "ready": ready,
        "state": {"waiting": {"reason": waiting}} if waiting else {},
    }
    defaults = {
        "phase": "Pending" if waiting else "Running",
        "conditions": conditions,
        "containerStatuses": [container],
    }
    return build_pod(
        name,
        {"nodeName": name[0], **(spec or {})},
        container={"image": f"app:{revision}"},
        status=defaults | (status or {}),
        namespace="default",
        uid=name,
        labels={REVISION_LABEL: revision},
        **metadata,
    )


def answer(kind, reason, update_id):
    status = str(reason in {"Downloaded", "Committed"})
    return (
        [{"type": kind, "status": status, "reason": reason, "message": f"Update {update_id}: Text."}]
        if reason
        else []
    )


def announced(
    name, reason="Downloaded", *, update_id="new-0", window=None, annotations=None, conditions=(), **fields
):
    """Return a pod with a request to download images, to which its node has responded with `reason`."""
    update = encode(PodUpdate(id=update_id, images=("app:new",), window=window))
    annotations = {pod_rollouts.UPDATE_ANNOTATION: update, **(annotations or {})}
    return pod(
        name,
        annotations=annotations,
        conditions=[*answer(pod_rollouts.UPDATE_READY, reason, update_id), *conditions],
        **fields,
    )


def successor(predecessor, reason="Trial", *, name="", revision="new", update_id="new-0", **fields):
    """Return the new pod of a trial whose state is `reason`."""
    replacement = encode(Replacement(name=predecessor, uid=predecessor, id=update_id, **TIMES))
    if reason == "RolledBack":
        fields["status"] = {"phase": "Failed", "reason": reason}
    return pod(
        name or f"{predecessor}-next",
        revision,
        annotations={pod_rollouts.REPLACES_ANNOTATION: replacement},
        conditions=answer(pod_rollouts.SWITCHED, reason, update_id),
        **fields,
    )


def in_place(name, reason, *, answered_id="new-0"):
    """Return a pod whose new image is in a trial with the state `reason`."""
    update = encode(InPlaceUpdate(id="new-0", previous_images={"main": "app:old"}, **TIMES))
    return pod(
        name,
        spec={"containers": [{"name": "main", "image": "app:new"}]},
        annotations={pod_rollouts.IN_PLACE_ANNOTATION: update},
        conditions=answer(pod_rollouts.SWITCHED, reason, answered_id),
    )


def carrier(plain, *, exit_code=None):
    """Turn a pod into a carrier of security updates."""
    request = Request(changes=(Change(id="1", kind="updates"),))
    annotations = {**plain.metadata.annotations, ANNOTATION: request.encode()}
    (container,) = plain.status.container_statuses
    if exit_code is not None:
        end = core_v1.ContainerState(terminated=core_v1.ContainerStateTerminated(exit_code=exit_code))
        container = replace(container, ready=False, last_state=end)
    return replace(
        plain,
        metadata=replace(plain.metadata, namespace="kube-system", annotations=annotations),
        status=replace(plain.status, container_statuses=(container,)),
    )


def owner(kind="Deployment", *, policy="careful", **spec):
    metadata = {
        "name": "app",
        "namespace": "default",
        "uid": "app",
        "annotations": {POLICY_ANNOTATION: policy},
    }
    template = {"metadata": {}, "spec": {"containers": [{"name": "main", "image": "app:new"}]}}
    tree = {"metadata": metadata, "spec": {"selector": {}, "template": template, **spec}}
    return msgspec.convert(tree, getattr(apps_v1, kind))


def workload(pods, *, new_spec=None, new_annotations=None, **fields):
    """Return a workload. `new_spec` and `new_annotations` are the changes in "new" apart from the image."""

    def new_pod(revision, _node=""):
        spec, annotations = (new_spec, new_annotations) if revision == "new" else ({}, {})
        return pod("created", revision, spec={"nodeName": "", **(spec or {})}, annotations=annotations or {})

    defaults = {
        "owner": owner(),
        "revision": "new",
        "revisions": {"older": 1, "old": 2, "new": 3},
        "max_unavailable": 1,
        "template_of": lambda revision: core_v1.PodTemplateSpec(spec=new_pod(revision).spec),
    }
    return Workload(
        generation=1,
        pods=pods,
        revision_of=lambda each: each.metadata.labels[REVISION_LABEL],
        new_pod=new_pod,
        **defaults | fields,
    )


def stored(name, state, **fields):
    """Return the fields of a stored status that has an entry for one node."""
    return {"nodes": (NodeProgress(name=name, state=state, **fields),)}


def observe(pods, *, nodes=None, policy=(), spec=(), status=(), age=0, interruptions=0, refusal="", **fields):
    """Return a rollout on the nodes a, b and c whose pods have been in their states for `age` seconds.

    By default, it is in progress and has a single wave. A `policy` of None does not exist.
    """
    described = workload(pods, **fields)
    found = {name: node(name, **(nodes or {}).get(name, {})) for name in "abc"}
    rules = None if policy is None else RolloutPolicySpec(**{"soak_seconds": 60, **TIMES, **dict(policy)})
    running = workload([msgspec.structs.replace(each, status=core_v1.PodStatus()) for each in pods])
    earlier = observe_health({}, running, nodes=found, soak_seconds=60, now=0)
    health = observe_health(earlier, described, nodes=found, soak_seconds=60, now=0)
    defaults = {
        "phase": "Progressing",
        "revision": "new",
        "stable_revision": "old",
        "previous_revision": "old",
        "tested_revision": "old",
    }
    return ObservedRollout(
        workload=described,
        rollout=StagedRollout(
            spec=StagedRolloutSpec(**dict(spec)), status=StagedRolloutStatus(**defaults | dict(status))
        ),
        policy=rules,
        nodes=found,
        health={uid: each._replace(interruptions=interruptions) for uid, each in health.items()},
        now=age,
        timestamp=TIME,
        refusal=refusal,
        responded=frozenset(found),
    )


def actions(planned):
    """Return the name of each step's action, by the name of its pod."""
    return {step.replica.pod.metadata.name: step.action.name for step in planned.steps}
