"""Builders of StatefulSets and their plans."""

from edgekube.api.types import apps_v1, meta_v1
from edgekube.lib.clock import format_time
from edgekube.server.controllers.controller_revisions import REVISION_LABEL
from edgekube.server.controllers.statefulset.plan import ObservedStatefulSet, plan

NOW = 1000.0


def stateful(
    make, *, replicas=3, partition=None, policy="OrderedReady", start=None, strategy="RollingUpdate", **spec
):
    rolling = apps_v1.RollingUpdateStatefulSetStrategy(
        partition=partition, max_unavailable=spec.pop("max_unavailable", None)
    )
    return apps_v1.StatefulSet(
        metadata=make.meta("db"),
        spec=apps_v1.StatefulSetSpec(
            replicas=replicas,
            service_name="db",
            selector=meta_v1.LabelSelector(match_labels={"app": "web"}),
            template=make.template(),
            pod_management_policy=policy,
            ordinals=apps_v1.StatefulSetOrdinals(start=start) if start is not None else None,
            update_strategy=apps_v1.StatefulSetUpdateStrategy(
                type=strategy, rolling_update=rolling if strategy == "RollingUpdate" else None
            ),
            **spec,
        ),
        status=apps_v1.StatefulSetStatus(replicas=0),
    )


def pods_of(make, owner, text):
    """Build the pods of a StatefulSet from a short description such as `0:r 1:p`.

    Each item is an ordinal and a state: r (ready), p (pending), u (unready), f (failed) or t (terminating). A
    trailing `'` marks a pod of the old revision.
    """
    pods = []
    for word in text.split():
        ordinal, letter = word.split(":")
        fields = {"labels": {"app": "web", REVISION_LABEL: "old" if letter.endswith("'") else "new"}}
        letter = letter.rstrip("'")
        if letter == "t":
            fields["deletion_timestamp"] = format_time(NOW)
        ready = 0.0 if letter in "rt" else None
        phase = {"p": "Pending", "f": "Failed"}.get(letter, "Running")
        pods.append(make.pod(f"db-{ordinal}", owner=owner, ready=ready, phase=phase, **fields))
    return pods


def decide(make, owner, text, *, current="new", **fields):
    """Plan a StatefulSet with the described pods, and return the actions as text.

    `+N` creates pod N, `+N*` creates it at the old revision, and `-N` deletes it.
    """
    observed = ObservedStatefulSet(
        owner=owner,
        pods=pods_of(make, owner, text),
        current_revision=current,
        update_revision="new",
        now=NOW,
        **fields,
    )
    result = plan(observed)
    created = [f"+{ordinal}{'*' if name == 'old' else ''}" for ordinal, name in result.create]
    deleted = [f"-{pod.metadata.name.rpartition('-')[2]}" for pod in result.delete]
    return " ".join(created + deleted)
