"""Traces the addresses in a pod's arguments and variables through DNS, Services and NetworkPolicies.

An app may never use such an address, so each finding is only a warning. A short name can also be a host on
the LAN, and a chart can name a part that is not installed. Both therefore need a similar Service as evidence.
The functions in this module do no I/O.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address, ip_network
from itertools import islice
from typing import NamedTuple

from edgekube.api.edge.listeners import target_of
from edgekube.api.edge.pod_config import config_of
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, PODS, SERVICES
from edgekube.api.kinds.networking_v1 import SERVICE_CIDRS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.lib.problems import Problem
from edgekube.server.checks.cluster import WORKLOADS, Cluster
from edgekube.server.checks.intent import is_generated, is_typo
from edgekube.server.checks.network_policies import check_connection
from edgekube.server.health.pod_failures import service_selects, workload_of

MAX_ADDRESSES = 10
STEM_LENGTH = 5
"""Words with this many equal first letters, such as mongo and mongodb, name the same program."""
MAX_WORD_LENGTH = 2000
"""A longer value is a script or a whole file, which may have comments and unused parts."""
_ADDRESS = (
    r"(?:(?<=://)(?<!s3://)|(?<![^\s=@,;'\"(]))(?P<host>[a-z0-9-]{1,63}(?:\.[a-z0-9-]{1,63}){0,3}?)"
    r"(?P<suffix>\.svc(?:\.cluster\.local)?\.?)?(?::(?P<port>[0-9]{2,5}))?(?![^\s/,;?'\")])"
)
_HOST_VARIABLE = r"(?i).(HOST|HOSTNAME|SERVER|ADDR|ADDRESS|ENDPOINT|BROKER)S?$"
WEB_PORTS = frozenset({80, 443, 3000, 5000, 8000, 8080, 8443, 9000})
"""The ports that many apps use, and that therefore identify no Service."""


class _Address(NamedTuple):
    text: str
    labels: list[str]
    """The labels of the host, without `svc` and the cluster domain."""
    port: int
    """Zero if the port is not known."""
    is_full: bool
    """Whether the name has `svc`, so that only the cluster DNS can resolve it."""
    is_host: bool
    """Whether the text is certainly an address. For example, `postgres:16` can be an image."""


def check_pod_addresses(pod: core_v1.Pod, cluster: Cluster) -> Iterator[Problem]:
    """Yield the problems of a pod's own DNS name, and of the addresses that it uses."""
    if pod.status.phase in TERMINAL_PHASES:
        return
    namespace = pod.metadata.namespace
    if (subdomain := pod.spec.subdomain) and not cluster.of(SERVICES).get(Key(namespace, subdomain)):
        for service in cluster.within(SERVICES, namespace):
            is_own = service.spec.cluster_ip == "None" and service_selects(service, pod)
            if is_typo(subdomain, service.metadata.name) or (is_own and not is_generated(service)):
                yield _unnamed(pod, service)
    for address in islice(_addresses(pod, _own_words(pod, cluster)), MAX_ADDRESSES):
        yield from _trace(pod, address, cluster=cluster)
    # Apps often share one ConfigMap, although a policy admits only some of them to each address in it.
    for address in islice(_addresses(pod, _shared_words(pod, cluster)), MAX_ADDRESSES):
        yield from (
            each for each in _trace(pod, address, cluster=cluster) if each.reason != "PolicyBlocksClient"
        )


def _own_words(pod: core_v1.Pod, cluster: Cluster) -> Iterator[str]:
    """Yield a pod's arguments and variables. Secrets are omitted, because messages quote an address."""
    for container in (*pod.spec.containers, *pod.spec.init_containers):
        yield from (*container.command, *container.args)
        for variable in container.env:
            value = variable.value
            if variable.value_from and (source := variable.value_from.config_map_key_ref):
                value = _data(pod, source.name, cluster=cluster).get(source.key, "")
            yield _word(variable.name, value)


def _shared_words(pod: core_v1.Pod, cluster: Cluster) -> Iterator[str]:
    """Yield the variables from whole ConfigMaps, except for those that are overridden."""
    for container in pod.spec.containers:
        values: dict[str, str] = {}
        for source in container.env_from:
            if source.config_map_ref:
                data = _data(pod, source.config_map_ref.name, cluster=cluster)
                values |= {source.prefix + name: value for name, value in data.items()}
        overridden = {each.name for each in container.env}
        yield from (_word(name, value) for name, value in values.items() if name not in overridden)


def _data(pod: core_v1.Pod, name: str, *, cluster: Cluster) -> Mapping[str, str]:
    found = cluster.input_of(CONFIG_MAPS, Key(pod.metadata.namespace, name), config=config_of(pod))
    return found.data if found else {}


def _word(name: str, value: str) -> str:
    """Return the value of a variable, in the form of a URL if its name shows that it is a host."""
    return f"://{value}" if re.search(_HOST_VARIABLE, name) else value


def _addresses(pod: core_v1.Pod, words: Iterable[str]) -> Iterator[_Address]:
    text = " ".join(word for word in words if len(word) < MAX_WORD_LENGTH and (".svc" in word or ":" in word))
    own = {"localhost", pod.spec.hostname or pod.metadata.name}
    own.update(name for each in pod.spec.host_aliases for name in each.hostnames)
    for match in re.finditer(_ADDRESS, text):
        is_full = bool(match["suffix"])
        is_host = is_full or text.endswith(("://", "@"), 0, match.start())
        has_default_port = text.endswith("http://", 0, match.start()) and text.startswith("/", match.end())
        port = int(match["port"] or (80 if has_default_port else 0))
        if (is_host or port) and own.isdisjoint((match["host"], match[0].partition(":")[0])):
            yield _Address(match[0], match["host"].split("."), port, is_full, is_host)


def _trace(pod: core_v1.Pod, address: _Address, *, cluster: Cluster) -> Iterator[Problem]:
    """Yield the reason why a pod cannot connect to an address, if the cluster's objects show one."""
    labels = address.labels
    near = Key(pod.metadata.namespace, labels[-1])
    # The search domains of a pod try its own namespace first.
    if len(labels) == 1 or (not address.is_full and _pod_behind(near, labels[0], cluster=cluster)):
        key, hosts = near, labels[:-1]
    else:
        key, hosts = Key(labels[-1], labels[-2]), labels[:-2]
    service = cluster.of(SERVICES).get(key)
    cause = ""
    if _is_unused_cluster_ip(labels, cluster):
        cause = "no Service has that cluster IP. Use the name of the Service"
    elif _lacks_cluster_dns(pod.spec):
        if address.is_full or (service and _fits(service, address)):
            cause = "it does not use the cluster DNS. It needs dnsPolicy: ClusterFirstWithHostNet"
    elif service is None:
        cause = _missing_service(pod, address, key=key, cluster=cluster)
    elif hosts:
        peer = _pod_behind(key, hosts[0], cluster=cluster)
        if peer and (service.spec.cluster_ip != "None" or peer.spec.subdomain != key.name):
            yield _unnamed(peer, service)
    elif not service_selects(service, pod):  # An app often has its own address only to display it.
        yield from _connection_problems(pod, address, service=service, cluster=cluster)
    if cause:
        message = f"The pod refers to {address.text}, but {cause}."
        yield Problem(subject=workload_of(pod), reason="ServiceNameNotResolved", message=message)


def _missing_service(pod: core_v1.Pod, address: _Address, *, key: Key, cluster: Cluster) -> str:
    """Describe a reference to a Service that does not exist. Return "" if it may be correct."""
    owner = workload_of(pod)
    resource = next((each for each in WORKLOADS if each.kind == owner.kind), PODS)
    may_be_unused = is_generated(cluster.of(resource).get(Key(owner.namespace, owner.name)) or pod)
    similar = [
        other.metadata.name
        for other in cluster.within(SERVICES, key.namespace)
        if (address.is_full or _fits(other, address))
        and (
            is_typo(key.name, other.metadata.name) or _has_role(other, key.name, address=address, client=pod)
        )
    ]
    if similar:
        return f"the Service is named {min(sorted(similar), key=len)}"
    if may_be_unused:
        return ""
    for other in cluster.services_named(key.name):
        namespace = other.metadata.namespace
        is_internal = key.namespace in {"default", owner.namespace} or is_typo(key.namespace, namespace)
        if address.is_full or (is_internal and _fits(other, address)):
            return f"that Service is in another namespace. Use {key.name}.{namespace}"
    return f"Service {key} does not exist" if address.is_full else ""


def _has_role(service: core_v1.Service, name: str, *, address: _Address, client: core_v1.Pod) -> bool:
    """Return whether a Service offers what an address stands for, by its port or the last word of its name.

    For example, `postgres`, `old-postgresql` and `db:5432` all stand for `shop-postgresql`.
    """
    # A name such as nas.home can be on the LAN, even if there is a namespace "home".
    may_be_on_lan = len(address.labels) > 1 and not address.is_full
    if service_selects(service, client):
        return False
    if not may_be_on_lan and address.port in {each.port for each in service.spec.ports} - WEB_PORTS:
        return True
    role = name.rpartition("-")[2]
    words = set(service.metadata.name.split("-")) - set(workload_of(client).name.split("-"))
    return role.isalpha() and any(role[:STEM_LENGTH] == each[:STEM_LENGTH] for each in words)


def _connection_problems(
    pod: core_v1.Pod, address: _Address, *, service: core_v1.Service, cluster: Cluster
) -> Iterator[Problem]:
    key = key_of(service)
    ports = [each for each in service.spec.ports if address.port in {0, each.port}]
    if (peer := next(cluster.pods_of(service), None)) is None:
        return
    targets = [target for each in ports or service.spec.ports if (target := target_of(each, peer))]
    if ports and targets:
        yield from check_connection(pod, peer, targets=targets, cluster=cluster)
    if service.spec.cluster_ip == "None":
        return
    if not ports:
        if address.port in {each.port for each in targets} or (address.is_host and not is_generated(service)):
            known = ", ".join(str(each.port) for each in service.spec.ports)
            message = f"The pod refers to {address.text}, but Service {key} has only port {known}."
            yield Problem(subject=workload_of(pod), reason="ServicePortMissing", message=message)
    elif service.spec.internal_traffic_policy == "Local":
        node = pod.spec.node_name
        if node and not any(service_selects(service, each) for each in cluster.pods_on(node)):
            message = f"Service {key} has internalTrafficPolicy: Local, and no pod on {node}."
            yield Problem(subject=workload_of(pod), reason="ServiceNotOnNode", message=message)


def _unnamed(pod: core_v1.Pod, service: core_v1.Service) -> Problem:
    name = service.metadata.name
    subdomain = pod.spec.subdomain or "not set"
    if subdomain == name:
        message = f"Service {name} needs clusterIP: None, because a client uses the name of one of its pods."
    else:
        message = f"Its serviceName or subdomain is {subdomain}, but the Service is named {name}."
    return Problem(subject=workload_of(pod), reason="PodNameNotResolved", message=message)


def _pod_behind(key: Key, name: str, *, cluster: Cluster) -> core_v1.Pod | None:
    """Return the pod of this name if the Service `key` selects it."""
    service = cluster.of(SERVICES).get(key)
    pod = cluster.of(PODS).get(Key(key.namespace, name))
    return pod if service and pod and service_selects(service, pod) else None


def _fits(service: core_v1.Service, address: _Address) -> bool:
    """Return whether a Service leads to pods, and has the port of an address."""
    return bool(service.spec.selector) and any(address.port in {0, each.port} for each in service.spec.ports)


def _is_unused_cluster_ip(labels: list[str], cluster: Cluster) -> bool:
    with suppress(ValueError):
        address = ip_address(".".join(labels))
        if any(address in ip_network(cidr) for each in cluster.of(SERVICE_CIDRS) for cidr in each.spec.cidrs):
            return not any(str(address) in each.spec.cluster_ips for each in cluster.of(SERVICES))
    return False


def _lacks_cluster_dns(spec: core_v1.PodSpec) -> bool:
    """Return whether a pod cannot resolve Services. A private name server may forward to the cluster DNS."""
    servers = spec.dns_config.nameservers if spec.dns_config else ()
    if spec.host_aliases or not all(ip_address(each).is_global for each in servers):
        return False
    return spec.dns_policy in {"Default", "None"} or bool(
        spec.host_network and spec.dns_policy == "ClusterFirst"
    )
