"""Create strategies of workloads (pkg/registry/{apps,batch,core})."""

from edgekube.lib.json_types import JsonObject

PREFIX = "batch.kubernetes.io/"
TEMPLATE_GENERATION = "deprecated.daemonset.template.generation"
UID = "controller-uid"
NAME = "job-name"


def generate_selector(job: JsonObject) -> None:
    """
    Give a new Job a selector that only its own pods fulfil, and its pods the labels for it.

    The labels without prefix are from before Kubernetes 1.27; clients still select by them. Labels
    that the template already has stay, and validation refuses wrong ones.
    """
    job["status"] = {}
    spec = job["spec"]
    fields = job["metadata"]
    if spec.get("manualSelector"):
        return
    labels = spec["template"].setdefault("metadata", {}).setdefault("labels", {})
    for name, value in ((UID, fields["uid"]), (NAME, fields.get("name", ""))):
        labels.setdefault(name, value)
        labels.setdefault(PREFIX + name, value)
    if not fields.get("labels"):
        fields["labels"] = dict(labels)
    chosen = spec.setdefault("selector", {})
    chosen.setdefault("matchLabels", {}).setdefault(PREFIX + UID, fields["uid"])


def set_no_replicas(obj: JsonObject) -> None:
    """Give a new ReplicaSet or ReplicationController its status."""
    obj["status"] = {"replicas": 0}


def set_no_stateful_replicas(obj: JsonObject) -> None:
    """Give a new StatefulSet its status: these two always show."""
    obj["status"] = {"replicas": 0, "availableReplicas": 0}


def set_no_daemons(obj: JsonObject) -> None:
    """Give a new DaemonSet its status: these four always show."""
    obj["status"] = dict.fromkeys(
        ("currentNumberScheduled", "desiredNumberScheduled", "numberMisscheduled", "numberReady"), 0
    )


def set_no_disruptions(obj: JsonObject) -> None:
    """Give a new PodDisruptionBudget its status: nothing may be disrupted until its controller has counted."""
    obj["status"] = dict.fromkeys(
        ("currentHealthy", "desiredHealthy", "disruptionsAllowed", "expectedPods"), 0
    )


def set_never_scaled(obj: JsonObject) -> None:
    """Give a new HorizontalPodAutoscaler its status."""
    obj["status"] = {"desiredReplicas": 0}


def count_template_generation(new: JsonObject, old: JsonObject | None = None) -> None:
    """Count the changes of a DaemonSet's template in an annotation, which its pods get as a label."""
    text = ((old or new)["metadata"].get("annotations") or {}).get(TEMPLATE_GENERATION, "")
    count = max(int(text), 1) if text.isdecimal() and len(text) < 19 else 1
    if old is not None and new["spec"].get("template") != old["spec"].get("template"):
        count += 1
    new["metadata"].setdefault("annotations", {})[TEMPLATE_GENERATION] = str(count)
