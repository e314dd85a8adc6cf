"""Build the ServerProblem objects that dashboards and `edgekube status` show. This module does no I/O."""

from collections.abc import Mapping, Sequence

from edgekube.api.kinds.edgekube_v1 import SERVER_NOT_RESPONDING, ServerProblem
from edgekube.api.types import meta_v1
from edgekube.lib.problems import Problem
from edgekube.lib.problems.catalog import section_of
from edgekube.server.health.pod_failures import printable

MAX_MESSAGE = 1000
NOT_RESPONDING = Problem(
    reason=SERVER_NOT_RESPONDING,
    message="The other servers cannot reach it. The cluster works as long as most servers do.",
)


def plan_server_problems(reported: Mapping[str, Sequence[Problem] | None]) -> list[ServerProblem]:
    """Return the problems of all servers, with the critical ones first.

    `reported` holds the problems of each server by its name, or None if the server does not respond.
    """
    found = [
        _describe(server, problem, number=number)
        for server, problems in sorted(reported.items())
        for number, problem in enumerate((NOT_RESPONDING,) if problems is None else problems, 1)
    ]
    return sorted(found, key=lambda each: each.severity != "Critical")


def _describe(server: str, problem: Problem, *, number: int) -> ServerProblem:
    name = f"{server}-{number}"
    is_unreachable = problem is NOT_RESPONDING
    remedy, command = problem.fix
    return ServerProblem(
        metadata=meta_v1.ObjectMeta(name=name, uid=name),
        server=server,
        type=problem.reason,
        severity="Warning" if is_unreachable else "Critical",
        summary="does not respond" if is_unreachable else f"reports {problem.reason}",
        # The message of an error can quote text from a node or a user.
        message=printable(problem.message, MAX_MESSAGE),
        remedy=f"Log in to {server}. {remedy}" if command else remedy,
        command=command,
        docs=section_of(problem.reason),
    )
