"""The promises of the day, each a function from the evidence to its violations. Pure."""

import itertools
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

REPORT_SECONDS = 3.0
"""A Job that did its work less than this before a power cut may not have ended yet: it has to run again."""


class Entry(NamedTuple):
    """A line of the ledger; `time` is monotonic."""

    time: float
    event: str
    subject: str = ""
    pod: str = ""
    node: str = ""


def read_ledger(folder):
    return [Entry(*json.loads(line)) for line in (folder / "entries").read_text().split("\n")[:-1]]


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """What programs recorded, what the API has, and what is on the boards."""

    ledger: Sequence[Entry] = ()
    objects: Sequence[dict] = ()
    rows: frozenset[str] = frozenset()
    """In the volumes of the StatefulSet."""
    on_boards: Mapping[str, str] = field(default_factory=dict)
    """Folders, containers and network namespaces, each with a text that holds its owner's uid."""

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
        wanted = "Complete" if each["kind"] == "Job" else "Ready"
        if not is_true(each, wanted) and each["status"].get("phase") not in {"Succeeded", "Failed"}:
            yield f"{name_of(each)} is not {wanted}"
    for each in evidence.of_kind("Deployment", "StatefulSet"):
        if each["status"].get("availableReplicas") != each["spec"]["replicas"]:
            yield f"{name_of(each)} lacks replicas"


def lost_data(evidence):
    names = {name_of(each) for each in evidence.objects}
    yield from (f"row {e.subject}" for e in evidence.entries("stored") if e.subject not in evidence.rows)
    yield from (e.subject for e in evidence.entries("created") if e.subject not in names)


def twins(evidence):
    return (f"{entry.pod} on {entry.node}" for entry in evidence.entries("twin"))


def two_leaders(evidence):
    """Find who won while another could still believe to lead: an entry's subject is the end of its term."""
    for first, second in itertools.pairwise(evidence.entries("leads")):
        if first.pod != second.pod and second.time < float(first.subject):
            yield f"{first.pod} and {second.pod}"


def repeated_work(evidence):
    cuts = evidence.entries("power cut")
    done = Counter(
        entry.subject
        for entry in evidence.entries("worked")
        if not any(cut.node == entry.node and 0 <= cut.time - entry.time < REPORT_SECONDS for cut in cuts)
    )
    starts = Counter(entry.pod for entry in evidence.entries("started") if entry.subject)
    yield from (f"Job {name} worked {count} times" for name, count in done.items() if count > 1)
    yield from (f"pod {name} of a Job started {count} times" for name, count in starts.items() if count > 1)


def skipped_work(evidence):
    done = {entry.subject for entry in evidence.entries("worked")}
    complete = [job for job in evidence.of_kind("Job") if is_true(job, "Complete")]
    return (name_of(job) for job in complete if job["metadata"]["name"] not in done)


def terminating(evidence):
    return (name_of(each) for each in evidence.objects if "deletionTimestamp" in each["metadata"])


def orphans(evidence):
    uids = [each["metadata"]["uid"] for each in evidence.objects]
    return (thing for thing, owner in evidence.on_boards.items() if not any(uid in owner for uid in uids))


PROMISES = {
    "everything is Ready": not_ready,
    "no data is lost": lost_data,
    "no container ever ran twice at once": twins,
    "there were never two leaders": two_leaders,
    "no work was done twice": repeated_work,
    "every complete Job did its work": skipped_work,
    "nothing is Terminating": terminating,
    "nothing is on a board that nobody owns": orphans,
}


def violations(evidence):
    """Return the violations of each promise that has some."""
    return {promise: found for promise, find in PROMISES.items() if (found := list(find(evidence)))}
