"""Reports a rollback to clients that watch one DaemonSet or StatefulSet, as `kubectl rollout status` does.

No status of these kinds makes that command fail. It does print the Warning headers of a response, and it
continues a watch that has ended. The watch therefore ends at a rollback, and the next one has the warning.
"""

import msgspec

from edgekube.api.edge.staged_rollouts import STALLED
from edgekube.apiserver.base.request import Events
from edgekube.apiserver.cache.watch_stream import DerivedEvents
from edgekube.apiserver.endpoints.list_watch import selection_of
from edgekube.apiserver.endpoints.request_context import RequestContext


def is_watching_one_workload(context: RequestContext) -> bool:
    """Return whether a watch request selects a DaemonSet or a StatefulSet by its name."""
    return (
        context.target.resource.group_resource in {"daemonsets.apps", "statefulsets.apps"}
        and bool(context.target.namespace)
        and context.query.get("fieldSelector", "").startswith("metadata.name=")
    )


async def watch_with_warning(context: RequestContext) -> Events:
    """Start a watch that warns about a past rollback, and that ends after the event for a new one."""
    list_watch = context.services.list_watch
    entries = await list_watch.entries(selection_of(context.target, context.query))
    known = _rollback_message(entries[0].raw) if entries else ""
    if known:
        context.warnings.append(
            f"{known} The rollout will not finish unless you change the workload or retry. "
            "In scripts, use `edgekube rollout status`, which exits with an error."
        )
    events = await list_watch.watch(context.target, context.query, expires=context.request.user.expires)
    return DerivedEvents(_until_rollback(events, known), events)


async def _until_rollback(events: Events, known: str) -> Events:
    async for batch in events:
        yield batch
        if any(
            each.type in {"ADDED", "MODIFIED"} and _rollback_message(each.raw) not in {"", known}
            for each in batch
        ):
            return
        del batch  # An idle watch must not keep its last events in memory.


def _rollback_message(raw: bytes) -> str:
    conditions = (msgspec.json.decode(raw).get("status") or {}).get("conditions") or ()
    stalled = (each for each in conditions if (each.get("type"), each.get("status")) == (STALLED, "True"))
    return next((str(each.get("message", "")) for each in stalled), "")
