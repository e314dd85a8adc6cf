"""Checks Helm releases, from the labels of the Secret that Helm writes for each revision. It does no I/O."""

from collections.abc import Iterable, Iterator, Sequence

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.types import meta_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem, Subject
from edgekube.server.checks.cluster import Cluster
from edgekube.server.health.pod_failures import not_ready_since, workload_of

HELM_TIMEOUT_SECONDS = 300.0
"""The default time for which Helm waits for pods and hooks."""


def is_revision(secret: meta_v1.ObjectMeta) -> bool:
    """Return whether a Secret holds a revision of a Helm release."""
    labels = secret.labels
    has_labels = labels.get("name") and labels.get("status") and labels.get("version", "").isdecimal()
    return bool(has_labels) and labels.get("owner") == "helm"


def check_releases(revisions: Iterable[meta_v1.ObjectMeta], cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem for each release whose newest revision has failed or stays pending."""
    releases: dict[Subject, list[meta_v1.ObjectMeta]] = {}
    for each in sorted(revisions, key=lambda each: -int(each.labels["version"])):
        releases.setdefault(Subject("HelmRelease", each.namespace, each.labels["name"]), []).append(each)
    for subject, history in releases.items():
        newest = history[0]
        status = newest.labels["status"]
        is_pending = status.startswith("pending-")
        if not is_pending and status != "failed":
            continue
        awaited = _awaited_workloads(newest, cluster)
        age = cluster.now() - parse_time(newest.creation_timestamp)
        if is_pending and awaited and age < HELM_TIMEOUT_SECONDS:
            continue
        good = next((each.labels["version"] for each in history if each.labels["status"] == "deployed"), "")
        yield Problem(
            reason="HelmReleasePending" if is_pending else "HelmReleaseFailed",
            subject=subject,
            message=f"Revision {newest.labels['version']} has the status {status}.",
            variant="" if good else "NeverDeployed",
            values={"revision": good, "secret": newest.name},
            caused_by=tuple(awaited),
        )


def _awaited_workloads(revision: meta_v1.ObjectMeta, cluster: Cluster) -> Sequence[Subject]:
    """Return the workloads whose pods were created with a revision, and are unready or may be its hooks."""
    began_at = parse_time(revision.creation_timestamp)
    return [
        workload_of(pod)
        for pod in cluster.within(PODS, revision.namespace)
        if 0 <= parse_time(pod.metadata.creation_timestamp) - began_at < HELM_TIMEOUT_SECONDS
        and pod.status.phase not in TERMINAL_PHASES
        and (not_ready_since(pod) or pod.spec.restart_policy != "Always")
    ]
