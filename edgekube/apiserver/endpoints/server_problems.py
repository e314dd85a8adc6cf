"""Serves ServerProblems, which describe the current problems of the servers.

The objects are built for each request and never stored, so they are available when the store has failed.
"""

import msgspec

from edgekube.api.errors import NotFound
from edgekube.api.kinds.edgekube_v1 import SERVER_PROBLEMS, ServerProblem
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.cache.lists import list_of
from edgekube.apiserver.endpoints.list_watch import selection_of
from edgekube.apiserver.endpoints.request_context import RequestContext


async def get(context: RequestContext) -> Response:
    """Return one ServerProblem."""
    name = context.target.name
    for problem in await context.services.server_problems():
        if problem.metadata.name == name:
            return Response(body=_encode(problem))
    raise NotFound(
        f'{SERVER_PROBLEMS.group_resource} "{name}" not found', kind=SERVER_PROBLEMS.plural, name=name
    )


async def list_(context: RequestContext) -> Response:
    """Return the selected problems of all servers."""
    selection = selection_of(context.target, context.query)
    selected = [
        _encode(each)
        for each in await context.services.server_problems()
        if selection.labels.matches({}) and selection.fields.matches({"metadata.name": each.metadata.name})
    ]
    return list_of(SERVER_PROBLEMS, selected)


def _encode(problem: ServerProblem) -> bytes:
    type_meta = {"kind": SERVER_PROBLEMS.kind, "apiVersion": SERVER_PROBLEMS.api_version}
    return msgspec.json.encode(type_meta | msgspec.to_builtins(problem))
