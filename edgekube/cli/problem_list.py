"""Read the server's list of problems."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec

from edgekube.api.edge.problems import ListedProblem, ProblemList
from edgekube.api.errors import Forbidden, StatusError
from edgekube.api.kinds.edgekube_v1 import PROBLEMS
from edgekube.cli.session import Session
from edgekube.lib.problems import Subject


def read_problems(session: Session, namespace: str) -> tuple[ProblemList, str]:
    """Return the list of problems, and the namespace that it covers, which is "" for the whole cluster.

    A user who may not read all namespaces gets the list of their own. This works if the store has failed.
    """
    try:
        items = session.get(PROBLEMS.path(namespace), folded="true")["items"]
    except Forbidden:
        namespace = session.namespace
        items = session.get(PROBLEMS.path(namespace), folded="true")["items"]
    return ProblemList(msgspec.convert(items, list[ListedProblem])), namespace


def drop_silenced(session: Session, items: Sequence[dict[str, Any]]) -> None:
    """Remove the silenced problems from Boards or VolumeSummaries, unless the list cannot be read."""
    with suppress(StatusError):
        listed, _ = read_problems(session, "")
        silenced = {(each.reason, each.subject) for each in listed.items if each.is_silenced}
        for problems in (item.get("problems", []) for item in items):
            problems[:] = [
                each for each in problems if (each["reason"], Subject(**each["subject"])) not in silenced
            ]
