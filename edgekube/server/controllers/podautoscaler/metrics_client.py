"""Fetches the metrics of autoscalers and converts each one to a recommended replica count.

Resource metrics come from metrics.k8s.io. Custom and external metrics come from metrics adapters.
"""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from edgekube.api import quantity
from edgekube.api.errors import StatusError
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.kinds.metrics_v1beta1 import POD_METRICS
from edgekube.api.resource import Resource
from edgekube.api.scheme import Scheme
from edgekube.api.selectors import label_matcher
from edgekube.api.types import autoscaling_v2 as v2
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.base import ApiRequest, Unreachable
from edgekube.client.typed import Client
from edgekube.lib.clock import parse_time
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.server.controllers.podautoscaler.behavior import scaling_rules
from edgekube.server.controllers.podautoscaler.plan import MetricResult
from edgekube.server.controllers.podautoscaler.replica_calculator import (
    TOLERANCE,
    MetricTarget,
    MetricUnavailable,
    PodMetric,
    ReplicaProposal,
    calculate_replicas,
    round_up,
)

CUSTOM_METRICS = ("custom.metrics.k8s.io", "v1beta2")
EXTERNAL_METRICS = ("external.metrics.k8s.io", "v1beta1")
_WINDOW = re.compile(r"(?:(\d+)h)?(?:(\d+)m)?(?:([\d.]+)s)?")


@dataclass(frozen=True, slots=True)
class ScaleTarget:
    """The workload that an autoscaler scales, with its pods and replica counts."""

    owner: v2.HorizontalPodAutoscaler
    pods: Sequence[core_v1.Pod]
    selector: str
    current: int
    status_replicas: int
    now: float

    @property
    def namespace(self) -> str:
        """The namespace of the autoscaler, its target and the pods."""
        return self.owner.metadata.namespace

    @property
    def ready(self) -> int:
        """The number of ready pods in the workload that the autoscaler scales."""
        return sum(has_condition(pod.status.conditions, "Ready") for pod in self.pods)

    def target(self, desired: v2.MetricTarget, *, resource: str = "", container: str = "") -> MetricTarget:
        """Convert a metric target from the autoscaler's spec for use by `replica_calculator`.

        Args:
            desired: The target from the spec.
            resource: The resource name, such as "cpu", or "" if this is not a resource metric.
            container: The container to measure, or "" for the whole pod.
        """
        rules = scaling_rules(self.owner.spec.behavior)
        up, down = (
            float(quantity.parse(r.tolerance)) if r.tolerance else TOLERANCE for r in (rules.up, rules.down)
        )
        average = quantity.milli(desired.average_value) if desired.average_value else None
        return MetricTarget(
            utilization=None if average is not None else desired.average_utilization,
            average=average,
            resource=resource,
            container=container,
            up=up,
            down=down,
        )


class MetricsClient:
    """Fetches an autoscaler's metrics and calculates the replica count that each recommends."""

    def __init__(self, client: Client, scheme: Scheme) -> None:
        self._client = client
        self._scheme = scheme
        self._sources: Mapping[str, Callable[[ScaleTarget, v2.MetricSpec], Awaitable[MetricResult]]] = {
            "Resource": self._resource,
            "ContainerResource": self._container,
            "Pods": self._pods,
            "Object": self._object,
            "External": self._external,
        }

    async def read(self, subject: ScaleTarget, metric: v2.MetricSpec) -> MetricResult | MetricUnavailable:
        """Fetch one metric of an autoscaler and return the replica count that it recommends.

        If the metric is unavailable, return a MetricUnavailable error instead of raising it.
        """
        source = self._sources.get(metric.type)
        if source is None:
            return MetricUnavailable(f'unknown metric source type "{metric.type}"', "InvalidMetricSourceType")
        try:
            return await source(subject, metric)
        except MetricUnavailable as error:
            return MetricUnavailable(str(error), f"FailedGet{metric.type}Metric", _describe_metric(metric))
        except (StatusError, Unreachable, MalformedData) as error:
            text = f"unable to get metric: unable to fetch metrics from the metrics API: {error}"
            return MetricUnavailable(text, f"FailedGet{metric.type}Metric", _describe_metric(metric))

    async def _resource(self, subject: ScaleTarget, metric: v2.MetricSpec) -> MetricResult:
        source = _require_source(metric.resource)
        result = await self._usage(subject, source.name, "", source.target)
        status = v2.ResourceMetricStatus(name=source.name, current=_current_value(result, source.name))
        name = f"{source.name} resource{_utilization_suffix(source.target)}"
        return MetricResult(result.replicas, name, v2.MetricStatus(type=metric.type, resource=status))

    async def _container(self, subject: ScaleTarget, metric: v2.MetricSpec) -> MetricResult:
        source = _require_source(metric.container_resource)
        result = await self._usage(subject, source.name, source.container, source.target)
        status = v2.ContainerResourceMetricStatus(
            name=source.name, container=source.container, current=_current_value(result, source.name)
        )
        name = f"{source.name} container resource{_utilization_suffix(source.target)}"
        return MetricResult(
            result.replicas, name, v2.MetricStatus(type=metric.type, container_resource=status)
        )

    async def _pods(self, subject: ScaleTarget, metric: v2.MetricSpec) -> MetricResult:
        source = _require_source(metric.pods)
        request = _custom_metric_request("pods", source.metric, subject, name="*")
        samples = {}
        for item in await self._items(request, subject.selector):
            time = parse_time(item.get("timestamp", ""))
            window = float(item.get("windowSeconds") or 60)
            samples[item["describedObject"]["name"]] = PodMetric(
                time, window, {"": quantity.milli(item["value"])}
            )
        result = calculate_replicas(
            subject.pods, samples, subject.target(source.target), current=subject.current, now=subject.now
        )
        value = v2.MetricValueStatus(average_value=_format_milli(result.average))
        status = v2.PodsMetricStatus(metric=source.metric, current=value)
        name = f"pods metric {source.metric.name}"
        return MetricResult(result.replicas, name, v2.MetricStatus(type=metric.type, pods=status))

    async def _object(self, subject: ScaleTarget, metric: v2.MetricSpec) -> MetricResult:
        source = _require_source(metric.object)
        object_ref = source.described_object
        resource = self._scheme.by_kind(object_ref.api_version or "v1", object_ref.kind)
        if resource is None:
            raise MetricUnavailable(
                f"unable to get metric {source.metric.name}: no matches for kind {object_ref.kind}"
            )
        items = await self._items(
            _custom_metric_request(resource.group_resource, source.metric, subject, name=object_ref.name), ""
        )
        replicas, value = _replicas_for_aggregate_metric(items, source.target, subject)
        status = v2.ObjectMetricStatus(metric=source.metric, described_object=object_ref, current=value)
        name = f"{object_ref.kind} metric {source.metric.name}"
        return MetricResult(replicas, name, v2.MetricStatus(type=metric.type, object=status))

    async def _external(self, subject: ScaleTarget, metric: v2.MetricSpec) -> MetricResult:
        source = _require_source(metric.external)
        resource = Resource(*EXTERNAL_METRICS, "ExternalMetricValueList", source.metric.name, dict)
        request = ApiRequest(
            verb="list",
            resource=resource,
            namespace=subject.namespace,
            query=_selector_query(source.metric.selector),
        )
        replicas, value = _replicas_for_aggregate_metric(
            await self._items(request, ""), source.target, subject
        )
        status = v2.ExternalMetricStatus(metric=source.metric, current=value)
        name = f"external metric {source.metric.name}"
        return MetricResult(replicas, name, v2.MetricStatus(type=metric.type, external=status))

    async def _usage(
        self, subject: ScaleTarget, resource: str, container: str, desired: v2.MetricTarget
    ) -> ReplicaProposal:
        listing = await self._client.list(POD_METRICS, namespace=subject.namespace, labels=subject.selector)
        names = {pod.metadata.name for pod in subject.pods}
        samples = {
            item["metadata"]["name"]: _sample(item, resource)
            for item in listing.items
            if item["metadata"]["name"] in names
        }
        target = subject.target(desired, resource=resource, container=container)
        try:
            return calculate_replicas(subject.pods, samples, target, current=subject.current, now=subject.now)
        except MetricUnavailable as error:
            measure = "usage" if target.utilization is None else "utilization"
            raise MetricUnavailable(f"failed to get {resource} {measure}: {error}") from error

    async def _items(self, request: ApiRequest, selector: str) -> list[dict[str, Any]]:
        if selector:
            request = replace(request, query={**request.query, "labelSelector": selector})
        body = decode_json(await self._client.transport.do(request))
        items: list[dict[str, Any]] = body.get("items") or []
        if not items:
            raise MetricUnavailable("no metrics returned from the metrics API")
        return items


def _describe_metric(metric: v2.MetricSpec) -> str:
    """Describe an autoscaler's metric in the wording that Kubernetes uses in its events."""
    if metric.resource is not None:
        return f"{metric.resource.name} resource metric value"
    if metric.container_resource is not None:
        return f"{metric.container_resource.name} container metric value"
    if metric.external is not None:
        return f"{metric.external.metric.name} external metric value"
    return f"{metric.type.lower()} metric value"


def _require_source(source: Any) -> Any:
    if source is None:
        raise MetricUnavailable(
            "invalid metric source: the field that the metric's type requires is not set (for example, "
            "`type: Resource` requires the field `resource`)"
        )
    return source


def _custom_metric_request(
    plural: str, metric: v2.MetricIdentifier, subject: ScaleTarget, *, name: str
) -> ApiRequest:
    resource = Resource(*CUSTOM_METRICS, "MetricValueList", plural, dict)
    query = (
        {"metricLabelSelector": text}
        if (text := _selector_query(metric.selector).get("labelSelector"))
        else {}
    )
    return ApiRequest(
        verb="get",
        resource=resource,
        namespace=subject.namespace,
        name=name,
        subresource=metric.name,
        query=query,
    )


def _selector_query(selector: meta_v1.LabelSelector | None) -> dict[str, str]:
    return {} if selector is None else {"labelSelector": str(label_matcher(selector))}


def _replicas_for_aggregate_metric(
    items: Sequence[Mapping[str, Any]], desired: v2.MetricTarget, subject: ScaleTarget
) -> tuple[int, v2.MetricValueStatus]:
    """Return the recommended replica count and metric status for an Object or External metric.

    These metrics have one total value instead of a value for each pod.
    """
    used = sum(quantity.milli(item["value"]) for item in items)
    target = subject.target(desired)
    if target.average is not None:
        ratio = used / max(1, target.average * subject.status_replicas)
        replicas = (
            subject.status_replicas
            if subject.status_replicas and target.is_within_tolerance(ratio)
            else round_up(used / max(1, target.average))
        )
        return replicas, v2.MetricValueStatus(
            average_value=_format_milli(used // max(1, subject.status_replicas))
        )
    requested = quantity.milli(desired.value)
    ratio = used / max(1, requested)
    replicas = subject.current if target.is_within_tolerance(ratio) else round_up(ratio * subject.ready)
    if not subject.current:
        replicas = round_up(ratio)
    return replicas, v2.MetricValueStatus(value=_format_milli(used))


def _sample(item: Mapping[str, Any], resource: str) -> PodMetric:
    result = _WINDOW.fullmatch(item.get("window") or "")
    hours, minutes, rest = (float(part or 0) for part in result.groups()) if result else (0.0, 0.0, 15.0)
    usage = {c["name"]: quantity.milli(c["usage"].get(resource, "0")) for c in item["containers"]}
    return PodMetric(parse_time(item["timestamp"]), hours * 3600 + minutes * 60 + rest, usage)


def _utilization_suffix(target: v2.MetricTarget) -> str:
    return " utilization (percentage of request)" if target.average_utilization is not None else ""


def _current_value(result: ReplicaProposal, resource: str) -> v2.MetricValueStatus:
    average = (
        _format_milli(result.average) if resource == "cpu" else _format_milli(result.average // 1000 * 1000)
    )
    return v2.MetricValueStatus(average_value=average, average_utilization=result.utilization)


def _format_milli(milli_units: int) -> str:
    return quantity.canonical(f"{milli_units}m")
