"""Serves the list of problems. It is never stored, so it is available when the store has failed."""

import msgspec

from edgekube.api.edge.problems import ListedProblem, ProblemList
from edgekube.api.errors import NotFound
from edgekube.api.kinds.edgekube_v1 import PROBLEMS
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.cache.lists import list_of
from edgekube.apiserver.endpoints.list_watch import selection_of
from edgekube.apiserver.endpoints.request_context import RequestContext


async def get(context: RequestContext) -> Response:
    """Return one problem."""
    name = context.target.name
    for problem in (await _readable(context)).items:
        if problem.metadata.name == name:
            return Response(body=_encode(problem))
    raise NotFound(f'{PROBLEMS.group_resource} "{name}" not found', kind=PROBLEMS.plural, name=name)


async def list_(context: RequestContext) -> Response:
    """Return the selected problems. The query `folded=true` adds effects and the members of groups."""
    selection = selection_of(context.target, context.query)
    selected = [
        _encode(each)
        for each in (await _readable(context)).items
        if (not each.folded_into or context.query.get("folded") == "true")
        and selection.labels.matches({})
        and selection.fields.matches(
            {"metadata.name": each.metadata.name, "metadata.namespace": each.metadata.namespace}
        )
    ]
    return list_of(PROBLEMS, selected)


async def _readable(context: RequestContext) -> ProblemList:
    listed = await context.services.problems()
    return listed.within(context.target.namespace) if context.target.namespace else listed


def _encode(problem: ListedProblem) -> bytes:
    type_meta = {"kind": PROBLEMS.kind, "apiVersion": PROBLEMS.api_version}
    return msgspec.json.encode(type_meta | msgspec.to_builtins(problem))
