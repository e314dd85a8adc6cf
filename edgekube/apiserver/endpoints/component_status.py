"""Serves ComponentStatuses, which report the health of the store, the scheduler and the controllers.

The health checks run on each request. Kubernetes deprecated this API in v1.19 but still serves it.
"""

from collections.abc import Awaitable, Callable

import msgspec

from edgekube.api.errors import NotFound
from edgekube.api.resource import AnyResource, Resource, Scope
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.cache.lists import list_of
from edgekube.apiserver.endpoints.list_watch import selection_of
from edgekube.apiserver.endpoints.request_context import RequestContext
from edgekube.lib.tasks import gather, time_limit

Component = Callable[[], Awaitable[str]]
"""A health check. It returns a description of the problem, or "" if the component is healthy."""
CHECK_TIMEOUT_SECONDS = 5.0
"""The timeout for one health check."""
COMPONENT_STATUSES: AnyResource = Resource(
    "",
    "v1",
    "ComponentStatus",
    "componentstatuses",
    core_v1.ComponentStatus,
    scope=Scope.CLUSTER,
    short_names=("cs",),
    verbs=("get", "list"),
)


async def get(context: RequestContext) -> Response:
    """Check one component and return its ComponentStatus."""
    name = context.target.name
    component = context.services.components.get(name)
    if component is None:
        raise NotFound(f'componentstatuses "{name}" not found', kind=COMPONENT_STATUSES.plural, name=name)
    return Response(body=await _status(name, component))


async def list_(context: RequestContext) -> Response:
    """Check the selected components concurrently and return a ComponentStatusList."""
    selection = selection_of(context.target, context.query)
    checks = [
        _status(name, component)
        for name, component in context.services.components.items()
        if selection.labels.matches({}) and selection.fields.matches({"metadata.name": name})
    ]
    return list_of(COMPONENT_STATUSES, await gather(*checks))


async def _status(name: str, component: Component) -> bytes:
    try:
        async with time_limit(CHECK_TIMEOUT_SECONDS):
            problem = await component()
    except TimeoutError:
        problem = f"the health check timed out after {CHECK_TIMEOUT_SECONDS:.0f} s"
    condition = core_v1.ComponentCondition(
        type="Healthy", status="False" if problem else "True", message=problem or "ok"
    )
    status = core_v1.ComponentStatus(metadata=meta_v1.ObjectMeta(name=name), conditions=(condition,))
    return msgspec.json.encode(status)
