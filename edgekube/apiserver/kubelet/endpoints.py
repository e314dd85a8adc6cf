"""The kubelet's endpoints below `nodes/<name>/proxy`, made of the node's reports and its pods."""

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
    """Answers /pods, /stats/summary, /metrics and /healthz for every node; needs `get nodes/proxy`."""

    def __init__(
        self, handler: ApiHandler, summaries: Callable[[str], bytes | Awaitable[bytes | None] | None]
    ) -> None:
        self._handler = handler
        self._summaries = summaries
        self._pages: Mapping[str, Callable[[str], Awaitable[Response]]] = {
            "healthz": self._health,
            "metrics": self._resources,
            "metrics/cadvisor": self._cadvisor,
            "metrics/resource": self._resources,
            "pods": self._pods,
            "stats/summary": self._summary,
        }

    async def answer(self, node: str, path: str) -> Response:
        """Return the response; raises NotFound for an unknown node or endpoint."""
        await self.known(node)
        page = self._pages.get(path.strip("/"))
        if page is None:
            raise NotFound(
                f"a kubelet's page {path!r} is not served; there are: {', '.join(self._pages)}, configz, logs/"
            )
        try:
            return await page(node)
        except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError) as error:
            raise ServiceUnavailable(f"node {node} has reported malformed statistics") from error

    async def known(self, node: str) -> None:
        """Raise NotFound for a node that does not exist."""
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
        """Return a node's summary, without what it says of others' pods, and its own pods."""
        pods = msgspec.json.decode((await self._pods(node)).body)["items"]
        own = {(pod["metadata"]["namespace"], pod["metadata"]["name"]) for pod in pods}
        summary = decode_json(await self._newest(node))
        said = {(pod["podRef"]["namespace"], pod["podRef"]["name"]): pod for pod in summary.get("pods", ())}
        kept = [pod for key, pod in said.items() if key in own]
        return {"node": {**summary["node"], "nodeName": node}, "pods": kept}, pods

    async def _newest(self, node: str) -> bytes:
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
