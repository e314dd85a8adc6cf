"""Decides whether a connection to a Service can reach a program. The functions in this module do no I/O."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import islice

from msgspec.structs import replace

from edgekube.api.edge.dns import DNS_NAMESPACE
from edgekube.api.edge.listeners import (
    IPV4_ONLY,
    NOT_ACCEPTING,
    PORT_CLOSED,
    Listener,
    host_port_targets,
    parse_listeners,
    target_of,
)
from edgekube.api.helpers.conditions import find_condition, has_condition
from edgekube.api.helpers.endpoint_slices import service_keys
from edgekube.api.helpers.selectors import has_labels
from edgekube.api.kinds.apps_v1 import DAEMON_SETS
from edgekube.api.kinds.core_v1 import NODES, SERVICES
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.kinds.networking_v1 import INGRESSES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, networking_v1
from edgekube.lib.problems import Problem, Subject
from edgekube.server.checks.cluster import Cluster
from edgekube.server.checks.intent import is_generated, is_typo, nearly_has_labels
from edgekube.server.health.pod_failures import not_ready_since, service_selects, workload_of
from edgekube.server.health.scheduling_failures import selection_failure
from edgekube.server.ingress.plan import backends_of

SAMPLE_SIZE = 20
"""The number of pods of a Service that are examined. The pods of a large workload are all alike."""
MAX_COMPARED_WORKLOADS = 50
DNS_PORT = 53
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
        found = list(_port_problems(service, cluster, pods=pods, routed=routed))
        if service.spec.ip_families == ("IPv6",) and not may_be_unused(service, cluster):
            found += _family_problems(pods[0], routed or service.spec.ports[:1])
        yield from found or _missing_udp(service, cluster, pod=pods[0])
        if all(each.reason != "ServiceSelectsOtherPods" for each in found):
            yield from _mixed_apps(service, pods)
    elif service.spec.selector:
        yield from _selector_problems(service, cluster)
    elif not may_be_unused(service, cluster):
        yield from _slice_problems(service, cluster)


def is_published(service: core_v1.Service) -> bool:
    """Return whether clients outside the cluster connect to a Service directly."""
    return service.spec.type in {"LoadBalancer", "NodePort"} or bool(service.spec.external_ips)


def _is_exposed(service: core_v1.Service, cluster: Cluster) -> bool:
    return is_published(service) or any(routes_to(service, cluster))


def may_be_unused(service: core_v1.Service, cluster: Cluster) -> bool:
    """Return whether a chart or an operator may have created an internal Service for an optional part."""
    return is_generated(service) and not _is_exposed(service, cluster)


def _slice_problems(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem unless a Service without a selector has an address for one of its ports."""
    slices = [
        each
        for each in cluster.within(ENDPOINT_SLICES, service.metadata.namespace)
        if each.endpoints and key_of(service) in service_keys(each)
    ]
    names = {port.name or "" for each in slices for port in each.ports or ()}
    if not slices:
        message = "The Service has no selector, and no EndpointSlice lists an address for it."
        yield Problem(reason="ServiceWithoutEndpoints", message=message)
    elif service.spec.cluster_ip != "None" and names.isdisjoint(port.name for port in service.spec.ports):
        message = f"No port of the Service has one of the names {sorted(names)} that its endpoints use."
        yield Problem(reason="ServiceWithoutEndpoints", message=message, variant="PortName")


def _family_problems(pod: core_v1.Pod, ports: Sequence[core_v1.ServicePort]) -> Iterator[Problem]:
    report = find_condition(pod.status.conditions, PORT_CLOSED)
    for target in (target_of(port, pod) for port in ports):
        if report and f"{target}{IPV4_ONLY}" in report.message.split(", "):
            message = f"Pod {pod.metadata.name} listens on {target} only with IPv4."
            yield Problem(reason="ServiceFamilyWrong", message=message)


def _missing_udp(service: core_v1.Service, cluster: Cluster, *, pod: core_v1.Pod) -> Iterator[Problem]:
    """Yield a problem if DNS is offered only over TCP. Charts often use a second Service for UDP."""
    ports = service.spec.ports
    port = next((each for each in ports if (each.port, each.protocol) == (DNS_PORT, "TCP")), None)
    if port is None or service.spec.cluster_ip == "None" or not (target := target_of(port, pod)):
        return
    for other in cluster.within(SERVICES, service.metadata.namespace):
        has_udp = any((each.port, each.protocol) == (DNS_PORT, "UDP") for each in other.spec.ports)
        if has_udp and service_selects(other, pod) and (is_published(other) or not is_published(service)):
            return
    # The ports of a Service need names as soon as there are two.
    is_name_taken = any(each.name == "dns-udp" for each in ports)
    udp = {
        "name": "dns-udp-53" if is_name_taken else "dns-udp",
        "port": DNS_PORT,
        "protocol": "UDP",
        "targetPort": target.port,
    }
    patch = [
        {"op": "add", "path": f"/spec/ports/{ports.index(port)}/name", "value": port.name or "dns-tcp"},
        {"op": "add", "path": "/spec/ports/-", "value": udp},
    ]
    yield Problem(
        reason="DnsWithoutUdp",
        message="The Service has the port 53/TCP, but DNS clients use 53/UDP.",
        values={"patch": json.dumps(patch, separators=(",", ":"))},
    )


def _mixed_apps(service: core_v1.Service, pods: Sequence[core_v1.Pod]) -> Iterator[Problem]:
    """Yield a problem if workloads with different images share the requests. A canary has the same image."""
    images = {
        workload_of(pod): re.split("[:@]", pod.spec.containers[0].image.split("/")[-1])[0] for pod in pods
    }
    if len(set(images.values())) > 1 and service.spec.cluster_ip != "None" and not is_generated(service):
        names = " and ".join(f"{each.kind} {each.name}" for each in sorted(images))
        message = f"The selector matches {names}, which run different images."
        yield Problem(reason="ServiceSelectsSeveralApps", message=message)


def _selector_problems(service: core_v1.Service, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem unless the selector matches a workload, which may be scaled to zero."""
    selector = service.spec.selector
    required = {key: value for key, value in selector.items() if key not in GENERATED_LABELS}
    namespace = service.metadata.namespace
    candidates: dict[str, Mapping[str, str]] = {}
    for owner, labels in cluster.pod_labels(namespace):
        if has_labels(required, labels):
            if owner.kind == "DaemonSet" and not may_be_unused(service, cluster):
                yield from _daemon_set_problems(service, cluster)
            return
        if labels and len(candidates) < MAX_COMPARED_WORKLOADS:
            same_keys = {key: labels[key] for key in selector if key in labels}
            candidates.setdefault(f"{owner.kind} {owner.name}", same_keys or labels)
    typos = [name for name, labels in candidates.items() if nearly_has_labels(required, labels)]
    if may_be_unused(service, cluster) and not typos:
        return
    message = f"No pod or workload in the namespace {namespace} has the labels {_text(selector)}."
    scores = {name: _similarity(selector, labels) for name, labels in candidates.items()}
    nearest = max(typos or scores, key=lambda name: scores[name], default="")
    if scores.get(nearest, 0) < 0.5:
        yield Problem(reason="ServiceSelectsNoPod", message=message)
        return
    labels = candidates[nearest]
    message += f" The closest match is {nearest}, with {_text(labels)}."
    problem = Problem(reason="ServiceSelectsNoPod", message=message)
    # A merely similar workload can be the app's database, which a patch would publish.
    is_meant = typos == [nearest] or nearest.endswith(f" {service.metadata.name}")
    if is_meant and len(_workloads(labels, cluster, namespace=namespace)) == 1:
        values = {"workload": nearest, "patch": json_patch("/spec/selector", labels)}
        problem = replace(problem, variant="NearMiss", values=values)
    yield problem


def _daemon_set_problems(service: core_v1.Service, cluster: Cluster) -> list[Problem]:
    """Return problems if a Service selects only DaemonSets that match no node."""
    found = []
    for subject in _workloads(service.spec.selector, cluster, namespace=service.metadata.namespace):
        owner = cluster.of(DAEMON_SETS).get(Key(subject.namespace, subject.name))
        failure = selection_failure(owner, list(cluster.of(NODES))) if owner else None
        if failure is None or subject.kind != "DaemonSet":
            return []
        found.append(replace(failure, subject=subject, reason="ServiceWithoutNodes"))
    return found


def _workloads(selector: Mapping[str, str], cluster: Cluster, *, namespace: str) -> set[Subject]:
    return {owner for owner, labels in cluster.pod_labels(namespace) if has_labels(selector, labels)}


def _similarity(selector: Mapping[str, str], labels: Mapping[str, str]) -> float:
    """Compare only the values of labels, because most workloads use the same keys."""
    first, second = (" ".join(sorted(each.values()))[:100] for each in (selector, labels))
    return SequenceMatcher(None, first, second).ratio()


def _text(labels: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


def json_patch(path: str, value: object) -> str:
    """Return a JSON patch that sets one value, for the command of a remedy."""
    return json.dumps([{"op": "add", "path": path, "value": value}], separators=(",", ":"))


def _sockets(pod: core_v1.Pod, targets: Iterable[Listener | None]) -> set[Listener]:
    """Return the listening sockets of a pod. Its node reports nothing if all targets are open."""
    report = find_condition(pod.status.conditions, PORT_CLOSED)
    return parse_listeners(report.message) if report else set(filter(None, targets))


def _port_problems(
    service: core_v1.Service,
    cluster: Cluster,
    *,
    pods: Sequence[core_v1.Pod],
    routed: Sequence[core_v1.ServicePort],
) -> Iterator[Problem]:
    """Yield a problem for each closed port, unless it appears to be optional, such as one for metrics."""
    ports = service.spec.ports
    for port in ports:
        # A pod without the named port gets no connections, which is harmless if another pod has it.
        used = [each for each in pods if target_of(port, each)] or pods
        closed = [each for each in used if (own := target_of(port, each)) not in _sockets(each, [own])]
        if not closed:
            continue
        pod = closed[0]
        target = target_of(port, pod)
        targets = [target_of(each, pod) for each in ports]
        sockets = _sockets(pod, targets)
        served = sockets & {
            target_of(each, pod)
            for other in cluster.within(SERVICES, service.metadata.namespace)
            if other.spec.cluster_ip != "None" and service_selects(other, pod)
            for each in other.spec.ports
        }
        problem = _closed_port(port, pod, sockets=sockets)
        if set(map(workload_of, used)) - set(map(workload_of, closed)):
            other = workload_of(pod)
            message = f"The selector also matches {other.kind} {other.name}. {problem.message}"
            problem = Problem(reason="ServiceSelectsOtherPods", message=message)
        elif len(closed) == len(used) and (
            patch := _port_patch(service, cluster, port=port, pod=pod, unused=sockets - served)
        ):
            problem = replace(problem, variant="Known", values={"patch": patch})

        names = (each.name for container in pod.spec.containers for each in container.ports)
        is_misspelled = not target and any(is_typo(str(port.target_port), name) for name in names)
        is_main = sockets.isdisjoint(targets) or (port == ports[0] and sockets - served - set(targets))
        # The clients of a headless Service connect to any port, so its ports are often placeholders.
        is_placeholder = service.spec.cluster_ip == "None" and problem.reason != "ServiceTargetOnLoopback"
        is_optional = is_placeholder or (served.difference(targets) and may_be_unused(service, cluster))
        if port in routed or is_misspelled or (is_main and not is_optional):
            yield problem
        elif not (is_optional or is_generated(service)) and (sockets - served or not target):
            yield Problem(reason="ServicePortClosed", message=problem.message)


def _closed_port(port: core_v1.ServicePort, pod: core_v1.Pod, *, sockets: set[Listener]) -> Problem:
    """Describe a Service port that leads nowhere."""
    target = target_of(port, pod)
    start = f"Port {port.port} leads to {port.target_port}/{port.protocol}, but pod {pod.metadata.name}"
    if target and target._replace(is_loopback=True) in sockets:
        message = f"{start} listens there only on the loopback address (127.0.0.1 or ::1)."
        return Problem(reason="ServiceTargetOnLoopback", message=message)
    message = f"{start} {'does not listen there' if target else 'declares no such port'}."
    return Problem(
        reason="ServiceTargetPortWrong",
        message=f"{message} It listens on {_listed(sockets)}." if sockets else message,
        variant="NoSocket" if target and not sockets else "",
        values={"pod": pod.metadata.name},
    )


def _listed(sockets: set[Listener]) -> str:
    return ", ".join(map(str, sorted(sockets))) or "no port"


def _port_patch(
    service: core_v1.Service,
    cluster: Cluster,
    *,
    port: core_v1.ServicePort,
    pod: core_v1.Pod,
    unused: set[Listener],
) -> str:
    """Return the patch for a closed port, or "" if it might lead clients to another program."""
    path = f"/spec/ports/{service.spec.ports.index(port)}"
    if twin := next(
        (each for each in unused if each.port == port.target_port and not each.is_loopback), None
    ):
        return json_patch(f"{path}/protocol", twin.protocol)
    # The socket can belong to a sidecar, or on the host network to a program of the node.
    if len(unused) != 1 or pod.spec.host_network or len(pod.spec.containers) > 1:
        return ""
    (socket,) = unused
    owners = _workloads(service.spec.selector, cluster, namespace=service.metadata.namespace)
    is_meant = workload_of(pod).name == service.metadata.name and len(service.spec.ports) == 1
    if socket.is_loopback or len(owners) > 1 or (_is_exposed(service, cluster) and not is_meant):
        return ""
    return json_patch(f"{path}/targetPort", socket.port) if socket.protocol == port.protocol else ""


def check_accepting(pod: core_v1.Pod, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a pod's node has reported that its app leaves connections waiting."""
    report = find_condition(pod.status.conditions, PORT_CLOSED)
    if report and NOT_ACCEPTING in report.message and not not_ready_since(pod):
        hanging = parse_listeners(
            " ".join(each for each in report.message.split(", ") if NOT_ACCEPTING in each)
        )
        yield Problem(
            subject=workload_of(pod),
            reason="AppNotAccepting",
            message=f"Pod {pod.metadata.name} leaves the connections to {_listed(hanging)} waiting.",
            values={"pod": pod.metadata.name},
            nodes=(pod.spec.node_name,),
        )


def check_host_ports(pod: core_v1.Pod, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if all host ports of a pod are closed. A single one may be optional."""
    targets = host_port_targets(pod)
    if targets and targets.isdisjoint(sockets := _sockets(pod, targets)):
        message = f"Its host ports lead to {_listed(targets)}, but the pod listens on {_listed(sockets)}."
        if not pod.spec.host_network:
            yield Problem(subject=workload_of(pod), reason="HostPortClosed", message=message)
        elif targets.isdisjoint(each._replace(is_loopback=False) for each in sockets):
            message = (
                f"The pod uses the host network and declares {_listed(targets)}, but nothing listens there."
            )
            yield Problem(subject=workload_of(pod), reason="DeclaredPortClosed", message=message)
    elif not pod.spec.host_network:
        yield from _missing_udp_host_port(pod)


def _missing_udp_host_port(pod: core_v1.Pod) -> Iterator[Problem]:
    ports = [
        (index, port)
        for index, container in enumerate(pod.spec.containers)
        for port in container.ports
        if port.host_port == DNS_PORT
    ]
    if {port.protocol or "TCP" for _, port in ports} != {"TCP"}:
        return
    index, port = ports[0]
    udp = {"containerPort": port.container_port, "hostPort": DNS_PORT, "protocol": "UDP"}
    subject = workload_of(pod)
    # `kubectl edit` and a client-side apply merge ports by their number, so they cannot add this one.
    yield Problem(
        subject=subject,
        reason="DnsWithoutUdp",
        message="The pod has the host port 53/TCP, but DNS clients use 53/UDP.",
        variant="" if subject.kind in {"Deployment", "StatefulSet", "DaemonSet"} else "Recreate",
        values={"patch": json_patch(f"/spec/template/spec/containers/{index}/ports/-", udp)},
    )


def check_load_balancer(
    service: core_v1.Service, cluster: Cluster, *, is_disabled: bool, external_cloud: bool
) -> Iterator[Problem]:
    """Yield a problem if a load balancer has no address, although the built-in one reports no error.

    Args:
        is_disabled: Whether the server's setting `disable` lists the built-in load balancer.
        external_cloud: Whether a vendor's cloud controller assigns the addresses instead.
    """
    spec = service.spec
    if spec.type != "LoadBalancer" or (service.status.load_balancer and service.status.load_balancer.ingress):
        return
    if name := spec.load_balancer_class:
        message = f"No load balancer of the class {name} has assigned an address."
        yield Problem(reason="LoadBalancerPending", message=message, variant="Class")
    elif ready_pods(service, cluster):
        # Without a ready pod, it is normal that no node qualifies.
        message = "No load balancer has assigned an address."
        variant = "Unserved"
        if external_cloud:
            message += " The built-in one is off, because the server's setting `cloud` is external."
            variant = "ExternalCloud"
        elif is_disabled:
            message += " The built-in one is off, because the server's setting `disable` lists servicelb."
            variant = "Disabled"
        yield Problem(reason="LoadBalancerPending", message=message, variant=variant)
