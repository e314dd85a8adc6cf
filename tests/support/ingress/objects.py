"""Builders of Ingresses and the objects that they refer to."""

import base64

from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1, networking_v1
from edgekube.server.ingress.plan import CONTROLLER, IngressInputs

WEB = Key("default", "web")


def ingress(
    *rules,
    name="i",
    namespace="default",
    created="2030-01-01T00:00:00Z",
    annotations=None,
    cls="edgekube",
    tls=(),
    default=None,
):
    return networking_v1.Ingress(
        metadata=meta_v1.ObjectMeta(
            name=name, namespace=namespace, creation_timestamp=created, annotations=annotations or {}
        ),
        spec=networking_v1.IngressSpec(rules=rules, ingress_class_name=cls, tls=tls, default_backend=default),
    )


def to(service="web", port=80):
    number = {"number": port} if isinstance(port, int) else {"name": port}
    backend = networking_v1.IngressServiceBackend(
        name=service, port=networking_v1.ServiceBackendPort(**number)
    )
    return networking_v1.IngressBackend(service=backend)


def rule(host, *paths):
    http_paths = tuple(
        networking_v1.HTTPIngressPath(path=path, path_type=kind, backend=backend)
        for path, kind, backend in paths
    )
    return networking_v1.IngressRule(host=host, http=networking_v1.HTTPIngressRuleValue(paths=http_paths))


def klass(name="edgekube", controller=CONTROLLER, **annotations):
    meta = meta_v1.ObjectMeta(name=name, annotations=annotations)
    return networking_v1.IngressClass(
        metadata=meta, spec=networking_v1.IngressClassSpec(controller=controller)
    )


def ingress_inputs(*ingresses, secrets=None):
    """Return the inputs of the Ingress planner, with the given Ingresses and a Service named `web`."""
    service = core_v1.Service(
        metadata=meta_v1.ObjectMeta(name="web", namespace="default"),
        spec=core_v1.ServiceSpec(
            ports=(core_v1.ServicePort(name="http", port=80), core_v1.ServicePort(name="x", port=81))
        ),
    )
    endpoints = (
        discovery_v1.Endpoint(addresses=("10.0.0.2",)),
        discovery_v1.Endpoint(addresses=("10.0.0.1",)),
        discovery_v1.Endpoint(
            addresses=("10.0.0.3",), conditions=discovery_v1.EndpointConditions(ready=False)
        ),
    )
    ports = (
        discovery_v1.EndpointPort(name="http", port=8080),
        discovery_v1.EndpointPort(name="x", port=9090),
    )
    endpoint_slice = discovery_v1.EndpointSlice(address_type="IPv4", endpoints=endpoints, ports=ports)
    return IngressInputs(
        ingresses=ingresses,
        classes=(klass(), klass("nginx", "k8s.io/ingress-nginx")),
        services={WEB: service},
        slices={WEB: (endpoint_slice,)},
        secrets=secrets or {},
    )


def encoded(text):
    return base64.b64encode(text.encode()).decode()
