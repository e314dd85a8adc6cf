"""Decides whether a connection to a Service can reach a program. The functions in this module do no I/O."""

import json
from collections.abc import Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import islice

from edgekube.api.edge.dns import DNS_NAMESPACE
from edgekube.api.edge.listeners import PORT_CLOSED, Listener, parse_listeners, target_of
from edgekube.api.helpers.conditions import find_condition, has_condition
from edgekube.api.helpers.endpoint_slices import service_keys
from edgekube.api.helpers.selectors import has_labels
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.kinds.networking_v1 import INGRESSES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, networking_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.problems import Problem
from edgekube.server.checks.cluster import Cluster
from edgekube.server.ingress.plan import backends_of

SAMPLE_SIZE = 20
"""The number of pods of a Service that are examined. The pods of a large workload are all alike."""
MAX_COMPARED_WORKLOADS = 50
BUILT_IN = frozenset({Key("default", "kubernetes"), Key(DNS_NAMESPACE, "kube-dns")})
GENERATED_LABELS = frozenset({"statefulset.kubernetes.io/pod-name", "apps.kubernetes.io/pod-index"})
"""The labels that select one pod of a StatefulSet, and that its template does not have."""


def ready_pods(service: core_v1.Service, cluster: Cluster) -> list[core_v1.Pod]:
    """Return a sample of the ready pods of a Service."""
    ready = (pod for pod in cluster.pods_of(service) if has_condition(pod.status.conditions, "Ready"))
    return list(islice(ready, SAMPLE_SIZE))


def routes_to(
    service: core_v1.Service, cluster: Cluster
) -> Iterator[tuple[networking_v1.Ingress, core_v1.ServicePort]]:
    """Yield each Ingress that uses a Service, with the port that it uses."""
    for ingress in cluster.within(INGRESSES, service.metadata.namespace):
        for backend in backends_of(ingress):
            if backend.name == service.metadata.name and backend.port:
                used = backend.port.name or backend.port.number
                yield from ((ingress, port) for port in service.spec.ports if used in {port.name, port.port})


def check_service(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield the mistakes in a Service's selector and ports. Unready pods are a problem of their workload."""
    if service.spec.type == "ExternalName" or key_of(service) in BUILT_IN:
        return
    routed = [port for _, port in routes_to(service, cluster)]
    if pods := ready_pods(service, cluster):
        # The clients of a headless Service connect to any port, so its ports are often placeholders.
        if routed or service.spec.cluster_ip != "None":
            yield from islice(_port_problems(service, pods, routed=routed), 1)
    elif routed or not _may_be_unused(service):
        if service.spec.selector:
            yield from _selector_problems(service, cluster)
        elif not any(
            each.endpoints and key_of(service) in service_keys(each)
            for each in cluster.within(ENDPOINT_SLICES, service.metadata.namespace)
        ):
            message = "The Service has no selector, and no EndpointSlice lists an address for it."
            yield Problem(subject=subject_of(service), reason="ServiceWithoutEndpoints", message=message)


def _may_be_unused(service: core_v1.Service) -> bool:
    """Return whether a chart or an operator may have created an internal Service for an optional part."""
    meta = service.metadata
    is_generated = meta.owner_references or meta.labels.keys() & {"app.kubernetes.io/managed-by", "heritage"}
    return service.spec.type == "ClusterIP" and bool(is_generated)


def _selector_problems(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem unless the selector matches a workload, which may be scaled to zero."""
    selector = service.spec.selector
    required = {key: value for key, value in selector.items() if key not in GENERATED_LABELS}
    namespace = service.metadata.namespace
    candidates: dict[str, Mapping[str, str]] = {}
    for owner, labels in cluster.pod_labels(namespace):
        if has_labels(required, labels):
            return
        if labels and len(candidates) < MAX_COMPARED_WORKLOADS:
            same_keys = {key: labels[key] for key in selector if key in labels}
            candidates.setdefault(f"{owner.kind} {owner.name}", same_keys or labels)
    message = f"No pod or workload in the namespace {namespace} has the labels {_text(selector)}."
    scores = {name: _similarity(selector, labels) for name, labels in candidates.items()}
    nearest = max(scores, key=lambda name: scores[name], default="")
    if scores.get(nearest, 0) < 0.5:
        yield Problem(subject=subject_of(service), reason="ServiceSelectsNoPod", message=message)
        return
    yield Problem(
        subject=subject_of(service),
        reason="ServiceSelectsNoPod",
        message=f"{message} The closest match is {nearest}, with {_text(candidates[nearest])}.",
        variant="NearMiss",
        values={"workload": nearest, "patch": json_patch("/spec/selector", candidates[nearest])},
    )


def _similarity(selector: Mapping[str, str], labels: Mapping[str, str]) -> float:
    """Compare only the values of labels, because most workloads use the same keys."""
    first, second = (" ".join(sorted(each.values()))[:100] for each in (selector, labels))
    return SequenceMatcher(None, first, second).ratio()


def _text(labels: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


def json_patch(path: str, value: object) -> str:
    """Return a JSON patch that sets one value, for the command of a remedy."""
    return json.dumps([{"op": "add", "path": path, "value": value}], separators=(",", ":"))


def _port_problems(
    service: core_v1.Service, pods: Sequence[core_v1.Pod], *, routed: Sequence[core_v1.ServicePort]
) -> Iterator[Problem]:
    """Yield the problems of the ports that must work.

    Many Services list optional ports, such as one for HTTPS. If another port works, a closed port therefore
    counts only if an Ingress uses it, or if it is the first port and the pod listens on an unlisted one.
    """
    ports = service.spec.ports
    for pod in pods:
        targets = [target_of(port, pod) for port in ports]
        report = find_condition(pod.status.conditions, PORT_CLOSED)
        sockets = parse_listeners(report.message) if report else set(filter(None, targets))
        unlisted = sorted(sockets.difference(targets))
        for index, (port, target) in enumerate(zip(ports, targets, strict=True)):
            is_needed = port in routed or sockets.isdisjoint(targets) or (index == 0 and unlisted)
            # A pod without the named port gets no connections, which is harmless if another pod has it.
            is_closed = target not in sockets if target else not any(target_of(port, each) for each in pods)
            if is_needed and is_closed:
                yield _closed_port(service, index, pod=pod, target=target, unlisted=unlisted)


def _closed_port(
    service: core_v1.Service,
    index: int,
    *,
    pod: core_v1.Pod,
    target: Listener | None,
    unlisted: Sequence[Listener],
) -> Problem:
    """Describe a Service port that leads nowhere. `target` is None if the pod has no port of that name."""
    port = service.spec.ports[index]
    start = f"Port {port.port} leads to {port.target_port}/{port.protocol}, but pod {pod.metadata.name}"
    if target and target._replace(is_loopback=True) in unlisted:
        message = f"{start} listens there only on the loopback address (127.0.0.1 or ::1)."
        return Problem(subject=subject_of(service), reason="ServiceTargetOnLoopback", message=message)
    message = f"{start} {'does not listen there' if target else 'declares no such port'}."
    if unlisted:
        message += f" It listens on {', '.join(map(str, unlisted))}."
    # The sockets of a pod on the host network include those of the node's own programs.
    reachable = [each for each in unlisted if not (each.is_loopback or pod.spec.host_network)]
    same_protocol = [each.port for each in reachable if each.protocol == port.protocol]
    if same_number := [each.protocol for each in reachable if target and each.port == target.port]:
        patch = json_patch(f"/spec/ports/{index}/protocol", same_number[0])
    elif len(same_protocol) == 1:
        patch = json_patch(f"/spec/ports/{index}/targetPort", same_protocol[0])
    else:
        return Problem(subject=subject_of(service), reason="ServiceTargetPortWrong", message=message)
    return Problem(
        subject=subject_of(service),
        reason="ServiceTargetPortWrong",
        message=message,
        variant="Known",
        values={"patch": patch},
    )


def check_load_balancer(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a load balancer has no address, although the built-in one reports no error."""
    spec = service.spec
    if spec.type != "LoadBalancer" or (service.status.load_balancer and service.status.load_balancer.ingress):
        return
    if name := spec.load_balancer_class:
        message = f"No load balancer of the class {name} has assigned an address."
        yield Problem(
            subject=subject_of(service), reason="LoadBalancerPending", message=message, variant="Class"
        )
    elif ready_pods(service, cluster):
        # Without a ready pod, it is normal that no node qualifies.
        message = "No load balancer has assigned an address."
        yield Problem(
            subject=subject_of(service), reason="LoadBalancerPending", message=message, variant="Unserved"
        )
