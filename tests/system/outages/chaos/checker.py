"""Defines the invariants that the cluster must keep during fault injection.

Each invariant is a function that takes the collected evidence and yields its violations. These functions do
no I/O.
"""

import itertools
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

JOB_EXIT_SECONDS = 3.0
"""A Job that finished its work less than this long before a power cut may not have exited yet, so it may run
again.
"""


class Entry(NamedTuple):
    """One line of the ledger, the event log that all test pods share. `time` is monotonic."""

    time: float
    event: str
    subject: str = ""
    pod: str = ""
    node: str = ""


def read_ledger(folder):
    return [Entry(*json.loads(line)) for line in (folder / "entries").read_text().split("\n")[:-1]]


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """The events that the pods recorded, the API objects, and the resources found on the nodes."""

    ledger: Sequence[Entry] = ()
    objects: Sequence[dict] = ()
    rows: frozenset[str] = frozenset()
    """The rows found in the volumes of the StatefulSet."""
    node_resources: Mapping[str, str] = field(default_factory=dict)
    """Maps each folder, container and network namespace on a node to a string that contains its owner's UID.
    """

    def entries(self, event):
        return sorted(entry for entry in self.ledger if entry.event == event)

    def of_kind(self, *kinds):
        return [each for each in self.objects if each["kind"] in kinds]


def name_of(each):
    return f"{each['kind']} {each['metadata']['name']}"


def is_true(each, condition):
    return any((c["type"], c["status"]) == (condition, "True") for c in each["status"].get("conditions", ()))


def not_ready(evidence):
    for each in evidence.of_kind("Node", "Pod", "Job"):
        condition = "Complete" if each["kind"] == "Job" else "Ready"
        if not is_true(each, condition) and each["status"].get("phase") not in {"Succeeded", "Failed"}:
            yield f"{name_of(each)} is not {condition}"
    for each in evidence.of_kind("Deployment", "StatefulSet"):
        if each["status"].get("availableReplicas") != each["spec"]["replicas"]:
            yield f"{name_of(each)} does not have the desired number of available replicas"


def lost_data(evidence):
    names = {name_of(each) for each in evidence.objects}
    yield from (f"row {e.subject}" for e in evidence.entries("stored") if e.subject not in evidence.rows)
    yield from (e.subject for e in evidence.entries("created") if e.subject not in names)


def duplicate_containers(evidence):
    """Yield the pods whose container started while another instance of it was still running."""
    return (f"{entry.pod} on {entry.node}" for entry in evidence.entries("twin"))


def two_leaders(evidence):
    """Yield pairs of pods where the second became leader before the first one's term ended.

    The subject of a "leads" entry is the time at which that term ends.
    """
    for first, second in itertools.pairwise(evidence.entries("leads")):
        if first.pod != second.pod and second.time < float(first.subject):
            yield f"{first.pod} and {second.pod}"


def repeated_work(evidence):
    cuts = evidence.entries("power cut")
    done = Counter(
        entry.subject
        for entry in evidence.entries("worked")
        if not any(cut.node == entry.node and 0 <= cut.time - entry.time < JOB_EXIT_SECONDS for cut in cuts)
    )
    starts = Counter(entry.pod for entry in evidence.entries("started") if entry.subject)
    yield from (f"Job {name} did its work {count} times" for name, count in done.items() if count > 1)
    yield from (f"pod {name} of a Job started {count} times" for name, count in starts.items() if count > 1)


def skipped_work(evidence):
    done = {entry.subject for entry in evidence.entries("worked")}
    complete = [job for job in evidence.of_kind("Job") if is_true(job, "Complete")]
    return (name_of(job) for job in complete if job["metadata"]["name"] not in done)


def terminating(evidence):
    return (name_of(each) for each in evidence.objects if "deletionTimestamp" in each["metadata"])


def orphans(evidence):
    """Yield the resources on nodes whose owner no longer exists in the API."""
    uids = [each["metadata"]["uid"] for each in evidence.objects]
    return (
        resource
        for resource, owner in evidence.node_resources.items()
        if not any(uid in owner for uid in uids)
    )


INVARIANTS = {
    "everything is Ready": not_ready,
    "no data is lost": lost_data,
    "no container ever ran twice at once": duplicate_containers,
    "there were never two leaders": two_leaders,
    "no work was done twice": repeated_work,
    "every complete Job did its work": skipped_work,
    "nothing is Terminating": terminating,
    "no node has orphaned resources": orphans,
}


def violations(evidence):
    """Return a mapping from each violated invariant to its violations."""
    return {promise: found for promise, find in INVARIANTS.items() if (found := list(find(evidence)))}
