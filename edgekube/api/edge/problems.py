"""The list of problems as the API serves it, and the rules that all its views share."""

import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import get_args

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.failure_causes import PROBE_FAILED
from edgekube.api.types import meta_v1
from edgekube.lib.problems import Problem, Severity, Subject

CLUSTER = Subject(kind="Cluster")
CLUSTER_NAMESPACE = "kube-system"
"""The namespace of the problems and silences of subjects that have none, such as nodes and servers."""
SILENCES = "edgekube-silences"
"""The ConfigMap that silences problems of its own namespace.

Each key is the name of a problem. Its value is the end of the silence in RFC 3339 format, or "" for no end.
"""
ALERT_SECRET_TYPE = "edgekube.io/alert"  # noqa: S105 - not a password
"""The type of the Secrets in CLUSTER_NAMESPACE that hold the destinations of alerts."""
INCOMPLETE = frozenset({"ChecksPending", "ChecksFailing"})
"""The reasons which mean that problems may be missing from the list. They cannot be silenced."""
LABELS = {"Critical": "FAIL", "Warning": "WARN", "Info": "INFO"}
MAX_NAMES_SHOWN = 8


def problem_name(reason: str, subject: Subject) -> str:
    """Return the name of a problem in the API, such as `node.pi2.offline`. It is a valid ConfigMap key."""
    name = subject.name
    if not re.fullmatch(r"[a-z0-9.-]{0,120}", name):
        name = hashlib.sha256(name.encode()).hexdigest()[:16]
    return ".".join(filter(None, (subject.kind, name, reason))).lower()


def problem_id(problem: Problem) -> str:
    """Return the `id` that a problem has in the list."""
    return f"{problem.subject.namespace or CLUSTER_NAMESPACE}/{problem_name(problem.reason, problem.subject)}"


def shortened(names: Sequence[object]) -> str:
    """Join the first few names with commas, and add the number of the others."""
    hidden = len(names) - MAX_NAMES_SHOWN
    return ", ".join(map(str, names[:MAX_NAMES_SHOWN])) + (f", and {hidden} more" if hidden > 0 else "")


class ListedProblem(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The API object of a `Problem`, with its text from the catalog and its place in the list.

    Attributes:
        title: A short label, such as "Too hot".
        summary: A sentence that names the subject, such as "Node pi2 is too hot."
        affects: The subjects whose problems are effects of this one.
        members: The names of the nodes, if this is a group of nodes with the same problem.
        folded_into: The `id` of the cause or the group that is shown instead of this problem.
    """

    metadata: meta_v1.ObjectMeta
    reason: str
    subject: Subject
    severity: Severity
    title: str = ""
    summary: str
    message: str
    remedy: str
    command: str
    docs: str
    since: str = ""
    values: dict[str, str] = {}
    nodes: tuple[str, ...] = ()
    affects: tuple[Subject, ...] = ()
    members: tuple[str, ...] = ()
    folded_into: str = ""
    is_silenced: bool = False

    @classmethod
    def of(cls, problem: Problem) -> "ListedProblem":
        """Look up the text of a problem in the catalog."""
        subject = problem.subject
        remedy, command = problem.fix
        is_remote = subject.kind in {"Node", "Server"} and command.startswith("sudo ")
        return cls(
            metadata=meta_v1.ObjectMeta(
                name=problem_name(problem.reason, subject),
                namespace=subject.namespace or CLUSTER_NAMESPACE,
                creation_timestamp=problem.since,
            ),
            reason=problem.reason,
            subject=subject,
            severity=problem.severity,
            title=problem.title,
            summary=f"{subject} {problem.summary}.",
            message=problem.message,
            remedy=f"Log in to {subject.name}. {remedy}" if is_remote else remedy,
            command=command,
            docs=problem.docs,
            since=problem.since,
            values=dict(problem.values),
            nodes=problem.nodes,
        )

    @property
    def id(self) -> str:
        """The identity of the problem, which depends only on its reason and its subject."""
        return f"{self.metadata.namespace}/{self.metadata.name}"

    @property
    def public_message(self) -> str:
        """The message for readers outside of RBAC. It omits a probe's output, which may contain secrets."""
        return "".join(self.message.partition(PROBE_FAILED)[:2])

    @property
    def label(self) -> str:
        """The severity as FAIL, WARN or INFO."""
        return LABELS[self.severity]


class ProblemList:
    """A list of problems at one moment, with the worst first.

    Attributes:
        items: All problems, including those that are folded or silenced.
        shown: The problems that every view shows.
        silenced: The problems that would be shown if they were not silenced.
        is_complete: False if problems may be missing, because not all checks have run.
    """

    def __init__(self, items: Iterable[ListedProblem] = ()) -> None:
        self.items = tuple(sorted(items, key=lambda each: get_args(Severity).index(each.severity)))
        self.shown = tuple(each for each in self.items if not each.folded_into and not each.is_silenced)
        self.silenced = tuple(each for each in self.items if not each.folded_into and each.is_silenced)
        self.is_complete = not any(each.reason in INCOMPLETE for each in self.items)
        self._by_subject: dict[Subject, list[ListedProblem]] = {}
        for each in self.items:
            self._by_subject.setdefault(each.subject, []).append(each)

    def of(self, subject: Subject) -> tuple[ListedProblem, ...]:
        """Return the problems of one subject that are not silenced, including the folded ones."""
        return tuple(each for each in self._by_subject.get(subject, ()) if not each.is_silenced)

    def within(self, namespace: str) -> "ProblemList":
        """Return what a user of one namespace may see. An effect of an outside cause is shown by itself."""
        own = {each.id: each for each in self.items if each.metadata.namespace == namespace}
        visible = [
            replace(
                each,
                folded_into=each.folded_into if each.folded_into in own else "",
                affects=tuple(subject for subject in each.affects if subject.namespace == namespace),
            )
            for each in own.values()
        ]
        # The original message can quote an object of another namespace.
        notices = [
            replace(each, message="", metadata=replace(each.metadata, namespace=namespace))
            for each in self.of(CLUSTER)
            if each.reason in INCOMPLETE and each.id not in own
        ]
        return ProblemList((*notices, *visible))
