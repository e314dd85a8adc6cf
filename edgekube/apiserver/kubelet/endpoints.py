"""Serves the kubelet endpoints below `nodes/<name>/proxy` on behalf of the nodes.

Statistics are requested from the node. If that fails, or if the node must save traffic, the response is built
from the smaller summary that the node sends periodically. The other responses come from the stored objects.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

import msgspec

from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION
from edgekube.api.edge.budgets import OVER_BUDGET
from edgekube.api.errors import NotFound, ServiceUnavailable, StatusError
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import SERVER_USER
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.kubelet import reports
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.json_types import JsonObject


class KubeletEndpoints:
    """Serves /pods, /stats/summary, /metrics and /healthz on behalf of every node.

    A client needs the `get` permission on `nodes/proxy`.

    Args:
        handler: Reads the stored objects.
        summaries: Returns the latest periodic summary of a node, or None if there is none.
        open_stream: Opens a stream to a node.
    """

    def __init__(
        self,
        handler: ApiHandler,
        summaries: Callable[[str], bytes | Awaitable[bytes | None] | None],
        *,
        open_stream: reports.OpenStream,
    ) -> None:
        self._handler = handler
        self._summaries = summaries
        self._open_stream = open_stream

    async def respond(self, node: str, path: str) -> Response:
        """Return the response of a node's kubelet endpoint.

        Raises:
            NotFound: The node or the endpoint does not exist.
            ServiceUnavailable: The node is not ready, or its statistics are missing or malformed.
        """
        stored = await self.require_node(node)
        page = path.strip("/")
        if page == "pods":
            return await self._pods(node)
        if page == "healthz":
            if not is_condition_true(stored, "Ready"):
                raise ServiceUnavailable(f"node {node} is not ready")
            return Response(body=b"ok", content_type="text/plain; charset=utf-8")
        if page not in reports.PAGES:
            raise NotFound(
                f"kubelet endpoint {path!r} is not supported; supported endpoints: "
                f"healthz, {', '.join(reports.PAGES)}, pods, runningpods, configz, logs/"
            )
        try:
            report = await self._report(stored, page)
            pods = msgspec.json.decode((await self._pods(node)).body)["items"]
            content_type, body = await asyncio.to_thread(
                lambda: reports.render(page, _verified(report, node, pods=pods, page=page))
            )
        except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError) as error:
            raise ServiceUnavailable(f"node {node} has reported malformed statistics") from error
        return Response(body=body, content_type=content_type)

    async def require_node(self, node: str) -> JsonObject:
        """Return a Node object. Raise NotFound if it does not exist."""
        return msgspec.json.decode((await self._get(f"/api/v1/nodes/{node}")).body, type=dict)

    async def _pods(self, node: str) -> Response:
        return await self._get("/api/v1/pods", {"fieldSelector": f"spec.nodeName={node}"})

    async def _report(self, stored: JsonObject, page: str) -> JsonObject:
        node = stored["metadata"]["name"]
        is_metered = (stored["metadata"].get("annotations") or {}).get(CONNECTION_ANNOTATION) == "metered"
        if not is_metered and not is_condition_true(stored, OVER_BUDGET):
            with suppress(StatusError):
                return await reports.request_report(self._open_stream, node, page=page)
        summary = self._summaries(node)
        if isinstance(summary, Awaitable):
            summary = await summary
        if summary is None:
            raise ServiceUnavailable(f"node {node} is offline or has not reported its metrics yet")
        return decode_json(summary, dict)

    async def _get(self, path: str, query: Mapping[str, str] | None = None) -> Response:
        return await self._handler.dispatch(
            Request(method="GET", path=path, query=dict(query or {}), user=SERVER_USER, ignores_warnings=True)
        )


def _verified(report: JsonObject, node: str, *, pods: Sequence[JsonObject], page: str) -> JsonObject:
    """Return a report without the statistics of pods and containers that are not bound to the node.

    For cAdvisor's labels, the image and the ID of each container are taken from the pod's status, because the
    periodic summary lacks them.
    """
    reported = {(pod["podRef"]["namespace"], pod["podRef"]["name"]): pod for pod in report.get("pods", ())}
    bound = []
    for pod in pods:
        stats = reported.get((pod["metadata"]["namespace"], pod["metadata"]["name"]))
        if stats is None:
            continue
        containers = {each["name"]: each for each in stats["containers"]}
        identities = _container_identities(pod) if page == "metrics/cadvisor" else {}
        stats["containers"] = [
            containers[name] | identities.get(name, {})
            for kind in ("initContainers", "containers", "ephemeralContainers")
            for container in pod["spec"].get(kind) or ()
            if (name := container["name"]) in containers
        ]
        bound.append(stats)
    return {"node": {**report["node"], "nodeName": node}, "pods": bound}


def _container_identities(pod: JsonObject) -> dict[str, JsonObject]:
    return {
        status["name"]: {field: status[field] for field in ("image", "containerID") if status.get(field)}
        for kind in ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
        for status in (pod.get("status") or {}).get(kind) or ()
    }
