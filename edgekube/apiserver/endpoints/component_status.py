"""
ComponentStatuses: the health of store, scheduler and controllers, asked when somebody reads them.

Kubernetes calls them deprecated since v1.19 and serves them still.
"""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from edgekube.api.errors import NotFound
from edgekube.api.resource import AnyResource, Resource, Scope
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.cache.lists import list_of
from edgekube.apiserver.endpoints.list_watch import selection_of
from edgekube.apiserver.endpoints.request_context import RequestContext

Component = Callable[[], Awaitable[str]]
"""Returns what is wrong with a part, "" for nothing."""
CHECK_TIMEOUT_SECONDS = 5.0
"""Seconds a part may take to answer."""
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
    """Ask one part."""
    name = context.target.name
    component = context.services.components.get(name)
    if component is None:
        raise NotFound(f'componentstatuses "{name}" not found', kind=COMPONENT_STATUSES.plural, name=name)
    return Response(body=await _status(name, component))


async def list_(context: RequestContext) -> Response:
    """Ask all of them at once."""
    choice = selection_of(context.target, context.query)
    chosen = [
        _status(name, component)
        for name, component in context.services.components.items()
        if choice.labels.matches({}) and choice.fields.matches({"metadata.name": name})
    ]
    return list_of(COMPONENT_STATUSES, await asyncio.gather(*chosen))


async def _status(name: str, component: Component) -> bytes:
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_SECONDS):
            wrong = await component()
    except TimeoutError:
        wrong = f"no answer within {CHECK_TIMEOUT_SECONDS:.0f} s"
    condition = core_v1.ComponentCondition(
        type="Healthy", status="False" if wrong else "True", message=wrong or "ok"
    )
    status = core_v1.ComponentStatus(metadata=meta_v1.ObjectMeta(name=name), conditions=(condition,))
    return msgspec.json.encode(status)
