"""Finds the problems of Ingresses with the ingress controller's own plan.

The leader computes the plan again, because the controller may run on another machine or not at all. The
functions in this module do no I/O.
"""

import json
from collections.abc import Iterator
from functools import partial

from msgspec.structs import replace

from edgekube.api.edge.ingress_hosts import wildcard_of
from edgekube.api.helpers.annotations import INGRESS_CLASS_ANNOTATION
from edgekube.api.helpers.default_classes import DEFAULT_INGRESS_CLASS, newest_default
from edgekube.api.kinds.core_v1 import PODS, SERVICES
from edgekube.api.kinds.networking_v1 import INGRESSES
from edgekube.api.resource import Key
from edgekube.api.types import networking_v1
from edgekube.client.control.events import subject_of
from edgekube.lib import pki
from edgekube.lib.errors import suggestion
from edgekube.lib.problems import Problem
from edgekube.server.checks.cluster import Cluster
from edgekube.server.health.pod_failures import workload_of
from edgekube.server.ingress.backend_health import BACKEND_FAILING
from edgekube.server.ingress.plan import (
    CONTROLLER,
    IngressInputs,
    backends_of,
    certificate_parts,
    class_name,
    is_for_this_controller,
    plan,
    published_entries,
)
from edgekube.server.ingress.port_users import pod_needs_ports, service_needs_ports_at


def check_ingresses(
    inputs: IngressInputs, cluster: Cluster, *, has_other_controller: bool
) -> Iterator[Problem]:
    """Yield the problems of all Ingresses.

    Args:
        has_other_controller: Whether a pod has the permissions of an ingress controller.
    """
    # The other Ingress of a contested host has the problem HostTaken.
    found = [each for each in plan(inputs).problems if each.reason != "HostContested"]
    found += cluster.check_each(INGRESSES, partial(_mistakes, inputs=inputs))
    unserved: list[Problem] = []
    addresses: set[str] = set()
    for ingress in inputs.ingresses:
        subject = subject_of(ingress)
        if is_for_this_controller(ingress, inputs.classes):
            unserved += (each.about(subject) for each in _proxy_problems(ingress, cluster))
            problems = _backend_problems(ingress, cluster)
            addresses |= {each.ip for each in published_entries(ingress) if not _has_error(each, "NotServed")}
        else:
            problems = _foreign_problems(ingress, inputs, has_controller=has_other_controller)
        found += (each.about(subject) for each in problems)
    own = next((subject_of(each) for each in inputs.classes if each.spec.controller == CONTROLLER), None)
    if own and len(unserved) > 1 and not addresses:
        found.append(replace(unserved[0], subject=own, variant="All"))
        unserved = [replace(each, caused_by=(own,)) for each in unserved]
    found += unserved
    users = [subject_of(each) for each in inputs.services.values() if service_needs_ports_at(each, addresses)]
    neighbors = (pod for pod in cluster.of(PODS) if pod.status.host_ip in addresses)
    users += (workload_of(pod) for pod in neighbors if pod_needs_ports(pod))
    message = f"The built-in ingress receives ports 80 and 443 at {', '.join(sorted(addresses))}."
    found += (Problem(subject=each, reason="PortTaken", message=message) for each in users)
    yield from {(each.reason, each.subject): each for each in found}.values()


def _mistakes(
    ingress: networking_v1.Ingress, cluster: Cluster, *, inputs: IngressInputs
) -> Iterator[Problem]:
    """Yield the problems that an Ingress has regardless of its class."""
    yield from _missing_service(ingress, inputs)
    yield from _misspelled_hosts(ingress)
    yield from _certificate_problems(ingress, inputs, now=cluster.now())


def _proxy_problems(ingress: networking_v1.Ingress, cluster: Cluster) -> Iterator[Problem]:
    """Yield the failure that only the running controller can know, and that it records in the status."""
    entries = published_entries(ingress)
    if not entries or any(_has_error(each, "NotServed") for each in entries):
        cause = cluster.last_warning(ingress, "NotServed", "StatusConflict")
        yield Problem(reason="NotServed", message=cause or "No proxy serves the Ingress.")


def _backend_problems(ingress: networking_v1.Ingress, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if the proxy's requests fail. A problem of a Service or its pods is more exact."""
    if any(_has_error(each, BACKEND_FAILING) for each in published_entries(ingress)):
        keys = {Key(ingress.metadata.namespace, each.name) for each in backends_of(ingress)}
        services = list(filter(None, map(cluster.of(SERVICES).get, keys)))
        workloads = {workload_of(pod) for each in services for pod in cluster.pods_of(each)}
        yield Problem(
            reason=BACKEND_FAILING,
            message=cluster.last_warning(ingress, BACKEND_FAILING) or "The proxy gets no valid response.",
            caused_by=(*sorted(map(subject_of, services)), *sorted(workloads)),
        )


def _has_error(entry: networking_v1.IngressLoadBalancerIngress, reason: str) -> bool:
    return any(port.error == reason for port in entry.ports)


def _foreign_problems(
    ingress: networking_v1.Ingress, inputs: IngressInputs, *, has_controller: bool
) -> Iterator[Problem]:
    """Yield the problems of an Ingress that is meant for another controller."""
    name = class_name(ingress)
    has_class = any(each.metadata.name == name for each in inputs.classes) or (
        not name and newest_default(inputs.classes, DEFAULT_INGRESS_CLASS) is not None
    )
    # A class and an address outlast their controller, so neither is enough evidence.
    if not (has_controller and (has_class or published_entries(ingress))):
        own = next((each.metadata.name for each in inputs.classes if each.spec.controller == CONTROLLER), "")
        yield Problem(
            reason="IngressClassNotServed",
            message=f"No ingress controller serves {f'the class {name}' if name else 'the default class'}.",
            variant="" if own else "Disabled",
            values={"patch": json.dumps(_class_patch(own))},
        )


def _missing_service(ingress: networking_v1.Ingress, inputs: IngressInputs) -> Iterator[Problem]:
    """Yield the first backend that does not exist, with similar Services. This applies to every class."""
    namespace = ingress.metadata.namespace
    for backend in backends_of(ingress):
        if (key := Key(namespace, backend.name)) not in inputs.services:
            hint = suggestion(
                key.name, [each.name for each in inputs.services if each.namespace == namespace]
            )
            message = f"Service {key} does not exist{hint}"
            yield Problem(reason="BadBackend", message=message)
            return


def _misspelled_hosts(ingress: networking_v1.Ingress) -> Iterator[Problem]:
    """Yield a problem if an Ingress requests TLS only for hosts to which none of its rules applies."""
    secured = {host for entry in ingress.spec.tls for host in entry.hosts}
    routed = {rule.host for rule in ingress.spec.rules}
    has_wildcard = any(not host or host.startswith("*") for host in secured | routed)
    if secured and routed and secured.isdisjoint(routed) and not has_wildcard:
        message = f"Its rule is for {min(routed)}, but tls.hosts lists {min(secured)}."
        yield Problem(reason="TlsHostDiffers", message=message)


def _class_patch(name: str) -> object:
    return {"metadata": {"annotations": {INGRESS_CLASS_ANNOTATION: None}}, "spec": {"ingressClassName": name}}


def _certificate_problems(
    ingress: networking_v1.Ingress, inputs: IngressInputs, *, now: float
) -> Iterator[Problem]:
    """Yield a problem for each certificate that has expired, or that was issued for other hosts."""
    for entry in ingress.spec.tls:
        key = Key(ingress.metadata.namespace, entry.secret_name)
        if key not in inputs.secrets or key in inputs.certificate_problems:
            continue
        certificate, _ = certificate_parts(inputs.secrets[key])
        try:
            names = {name.lower() for name in pki.hosts_of(certificate)} or {pki.common_name(certificate)}
            expiry = pki.not_after(certificate)
        except Exception:  # noqa: BLE001, S112 - the parser has many error types, and OpenSSL has its own check
            continue
        hosts = entry.hosts or [rule.host for rule in ingress.spec.rules if rule.host]
        if expiry.timestamp() < now:
            cause = f"expired on {expiry:%Y-%m-%d}"
        elif others := [host for host in hosts if not names & {host, wildcard_of(host)}]:
            cause = f"is valid for {', '.join(sorted(names)[:5])}, but not for {others[0]}"
        else:
            continue
        message = f"The certificate in Secret {key} {cause}."
        yield Problem(reason="BadCertificate", message=message, values={"secret": key.name})
