"""Serves the kubelet endpoints below `nodes/<name>/proxy` on behalf of the nodes.

The responses are built from the statistics that each node has reported and from the stored Pod objects.
"""

from collections.abc import Awaitable, Callable, Mapping

import msgspec

from edgekube.api.errors import NotFound, ServiceUnavailable
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.discovery.non_resource_paths import metrics_response
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.kubelet import metrics
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.json_types import JsonObject

SERVER_USER = User("system:apiserver", (MASTERS,))


class KubeletEndpoints:
    """Serves /pods, /stats/summary, /metrics and /healthz on behalf of every node.

    A client needs the `get` permission on `nodes/proxy`.
    """

    def __init__(
        self, handler: ApiHandler, summaries: Callable[[str], bytes | Awaitable[bytes | None] | None]
    ) -> None:
        self._handler = handler
        self._summaries = summaries
        self._endpoints: Mapping[str, Callable[[str], Awaitable[Response]]] = {
            "healthz": self._health,
            "metrics": self._resources,
            "metrics/cadvisor": self._cadvisor,
            "metrics/resource": self._resources,
            "pods": self._pods,
            "stats/summary": self._summary,
        }

    async def respond(self, node: str, path: str) -> Response:
        """Return the response of a node's kubelet endpoint.

        Raises:
            NotFound: The node or the endpoint does not exist.
            ServiceUnavailable: The node is not ready, or its statistics are missing or malformed.
        """
        await self.require_node(node)
        endpoint = self._endpoints.get(path.strip("/"))
        if endpoint is None:
            raise NotFound(
                f"kubelet endpoint {path!r} is not supported; supported endpoints: "
                f"{', '.join(self._endpoints)}, configz, logs/"
            )
        try:
            return await endpoint(node)
        except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError) as error:
            raise ServiceUnavailable(f"node {node} has reported malformed statistics") from error

    async def require_node(self, node: str) -> None:
        """Raise NotFound if the node does not exist."""
        await self._get(f"/api/v1/nodes/{node}")

    async def _health(self, node: str) -> Response:
        tree = msgspec.json.decode((await self._get(f"/api/v1/nodes/{node}")).body)
        if not is_condition_true(tree, "Ready"):
            raise ServiceUnavailable(f"node {node} is not ready")
        return Response(body=b"ok", content_type="text/plain; charset=utf-8")

    async def _pods(self, node: str) -> Response:
        return await self._get("/api/v1/pods", {"fieldSelector": f"spec.nodeName={node}"})

    async def _summary(self, node: str) -> Response:
        summary, _ = await self._summary_and_pods(node)
        return Response(body=msgspec.json.encode(summary))

    async def _resources(self, node: str) -> Response:
        summary, _ = await self._summary_and_pods(node)
        return await metrics_response(metrics.resources(summary))

    async def _cadvisor(self, node: str) -> Response:
        summary, pods = await self._summary_and_pods(node)
        return await metrics_response(metrics.cadvisor(summary, metrics.container_statuses(pods)))

    async def _summary_and_pods(self, node: str) -> tuple[JsonObject, list[JsonObject]]:
        """Return a node's statistics summary and its pods.

        Statistics for pods that are not bound to the node are removed from the summary.
        """
        pods = msgspec.json.decode((await self._pods(node)).body)["items"]
        pod_keys = {(pod["metadata"]["namespace"], pod["metadata"]["name"]) for pod in pods}
        summary = decode_json(await self._latest_summary(node))
        reported = {
            (pod["podRef"]["namespace"], pod["podRef"]["name"]): pod for pod in summary.get("pods", ())
        }
        pod_stats = [pod for key, pod in reported.items() if key in pod_keys]
        return {"node": {**summary["node"], "nodeName": node}, "pods": pod_stats}, pods

    async def _latest_summary(self, node: str) -> bytes:
        summary = self._summaries(node)
        if isinstance(summary, Awaitable):
            summary = await summary
        if summary is None:
            raise ServiceUnavailable(f"node {node} is offline or has not reported its metrics yet")
        return summary

    async def _get(self, path: str, query: Mapping[str, str] | None = None) -> Response:
        return await self._handler.dispatch(
            Request(method="GET", path=path, query=dict(query or {}), user=SERVER_USER, ignores_warnings=True)
        )
