"""Turn the findings of all checks into the list of problems, in which each cause appears once.

The functions in this module do no I/O.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest

from msgspec.structs import replace

from edgekube.api.edge.problems import (
    CLUSTER,
    INCOMPLETE,
    ListedProblem,
    ProblemList,
    problem_id,
    problem_name,
    shortened,
)
from edgekube.lib.problems import Problem, Subject, merged
from edgekube.lib.problems.catalog.effects import (
    NODE_OUTAGES,
    NODE_TAINTS,
    ON_ANY_OBJECT,
    ON_SAME_MACHINE,
    ON_SAME_OBJECT,
    WITHOUT_EFFECTS,
)
from edgekube.server.health.pod_failures import printable

MIN_GROUP_SIZE = 3
"""If at least this many nodes have the same problem, it is listed once."""
MAX_PER_NAMESPACE = 100
MAX_TEXT = 1000


def plan_list(findings: Iterable[Problem], silenced: Container[str] = ()) -> ProblemList:
    """Return the list of problems. `silenced` holds the IDs of those that the owner has silenced."""
    problems = {problem_id(each): each for each in _limited(merged(findings), silenced)}
    items = {
        key: replace(
            ListedProblem.of(_bounded(each)), is_silenced=key in silenced and each.reason not in INCOMPLETE
        )
        for key, each in problems.items()
    }
    return ProblemList(_grouped(_folded(items, _causes(problems, silenced))))


def _bounded(problem: Problem) -> Problem:
    """Limit the text of a problem, which can come from a node or from the user of a namespace."""
    values = {name: printable(value, MAX_TEXT) for name, value in problem.values.items()}
    return replace(problem, message=printable(problem.message, MAX_TEXT).strip(), values=values)


def _limited(problems: Sequence[Problem], silenced: Container[str]) -> list[Problem]:
    """Limit and order the problems, so that one namespace cannot crowd out the others.

    The problems of machines come first. The namespaces follow in turns, because some views show only the
    start of the list.
    """
    machines = []
    shares: dict[str, list[Problem]] = {}
    for each in sorted(problems, key=lambda each: (each.subject.kind != "Server", each.subject)):
        if each.subject.kind in {"Server", "Cluster", "Node"}:
            machines.append(each)
        else:
            shares.setdefault(each.subject.namespace, []).append(each)
    for namespace, share in shares.items():
        share.sort(key=lambda each: (problem_id(each) in silenced, each.severity != "Critical"))
        if (excess := len(share) - MAX_PER_NAMESPACE) > 0:
            subject = Subject(kind="Namespace", namespace=namespace) if namespace else CLUSTER
            message = f"{excess} more problems are not listed."
            share[MAX_PER_NAMESPACE:] = [Problem(reason="TooManyProblems", message=message, subject=subject)]
    return machines + [each for turn in zip_longest(*shares.values()) for each in turn if each]


def _causes(problems: Mapping[str, Problem], silenced: Container[str]) -> dict[str, list[str]]:
    """Return the IDs of the direct causes of each problem. A warning is never a cause."""
    failures: dict[Subject, list[str]] = {}
    explained: dict[tuple[str, str | Subject], str] = {}
    for key, each in problems.items():
        # An object in a namespace can fail in many ways, so its problem is only a likely cause.
        if each.severity != "Warning" and not (each.subject.namespace and key in silenced):
            failures.setdefault(each.subject, []).append(key)
        # The tables name only a likely cause, so its silence must not extend to the effects.
        if key not in silenced:
            for effect in ON_ANY_OBJECT.get(each.reason, ()):
                explained.setdefault((effect, ""), key)
            for effect in ON_SAME_OBJECT.get(each.reason, ()):
                explained.setdefault((effect, each.subject), key)
            for effect in ON_SAME_MACHINE.get(each.reason, ()) if _machine(each) else ():
                explained.setdefault((effect, _machine(each)), key)
    causes: dict[str, list[str]] = {key: [] for key in problems}
    for key, each in problems.items():
        named = (
            next(
                (
                    other
                    for other in failures.get(subject, ())
                    if other != key and _explains(problems[other], each)
                ),
                "",
            )
            for subject in each.caused_by
        )
        likely = explained.get((each.reason, each.subject)) or explained.get((each.reason, _machine(each)))
        for cause in (*named, likely):
            # Problems that name each other as their cause would all disappear.
            if cause and key not in _ancestors(cause, causes):
                causes[key].append(cause)
    return causes


def _explains(cause: Problem, effect: Problem) -> bool:
    """Return whether a problem of a subject in `effect.caused_by` can have that effect."""
    if cause.subject.kind != "Node":
        return cause.reason not in WITHOUT_EFFECTS
    is_unplaced = effect.reason in {"Evicted", "NodesUnavailable", "VolumeNodeUnavailable"}
    return cause.reason in NODE_OUTAGES or (is_unplaced and cause.reason in NODE_TAINTS)


def _machine(problem: Problem) -> str:
    return problem.subject.name if problem.subject.kind in {"Node", "Server"} else ""


def _ancestors(key: str, causes: Mapping[str, Sequence[str]]) -> set[str]:
    found: set[str] = set()
    direct = set(causes[key])
    while direct:
        found |= direct
        direct = {cause for each in direct for cause in causes[each]} - found
    return found


def _folded(items: Mapping[str, ListedProblem], causes: Mapping[str, Sequence[str]]) -> list[ListedProblem]:
    """Fold each effect into its cause. It is expected or silenced if all its causes are."""
    affected: dict[str, set[Subject]] = {key: set() for key in items}
    expected = set()
    silenced = set()
    for key, each in items.items():
        ancestors = _ancestors(key, causes)
        for cause in ancestors:
            affected[cause].add(each.subject)
        roots = [items[cause] for cause in ancestors if not causes[cause]]
        if {root.severity for root in roots} == {"Info"}:
            expected.add(key)
        elif roots and all(root.is_silenced or root.severity == "Info" for root in roots):
            silenced.add(key)
    return [
        replace(
            each,
            severity="Info" if key in expected else each.severity,
            is_silenced=each.is_silenced or key in silenced,
            affects=tuple(sorted(affected[key] - {each.subject})),
            folded_into=next(iter(causes[key]), ""),
        )
        for key, each in items.items()
    ]


def _grouped(items: Sequence[ListedProblem]) -> Iterator[ListedProblem]:
    """Fold the nodes that have the same problem into one entry. Each offline zone has its own."""
    groups: dict[tuple[str, Subject], list[ListedProblem]] = {}
    for each in items:
        subject = each.subject
        if subject.kind == "Node" and not each.is_silenced and not each.folded_into:
            subject = (
                Subject(kind="Zone", name=each.values["zone"])
                if each.reason == "ZoneOffline"
                else Subject.node("")
            )
        groups.setdefault((each.reason, subject), []).append(each)
    for (_, subject), members in groups.items():
        if len(members) >= MIN_GROUP_SIZE or subject.kind == "Zone":
            group = _group(subject, members)
            yield group
            yield from (replace(each, folded_into=group.id) for each in members)
        else:
            yield from members


def _group(subject: Subject, members: Sequence[ListedProblem]) -> ListedProblem:
    first = min(members, key=lambda each: each.since)
    names = tuple(each.subject.name for each in members)
    words = first.summary.removeprefix(f"{first.subject} ").removesuffix(".")
    return replace(
        first,
        metadata=replace(first.metadata, name=problem_name(first.reason, subject)),
        subject=subject,
        summary=f"{subject if subject.name else f'Each of {len(names)} nodes'} {words}: {shortened(names)}.",
        message=first.message if subject.name else f"{first.subject.name}, for example: {first.message}",
        affects=tuple(sorted({affected for each in members for affected in each.affects})),
        members=names,
    )
