"""Table printers for cluster configuration resources.

These include priority and runtime classes, certificate requests, webhooks, admission policies, APIServices
and flow control objects.
"""

from datetime import datetime
from functools import partial
from typing import Any

from edgekube.apiserver.printers.base import (
    AGE,
    NONE,
    UNSET,
    Column,
    Printer,
    age,
    columns,
    integer,
    name,
    spec,
    status,
)
from edgekube.lib.formats.duration import format_age
from edgekube.lib.json_types import JsonObject


def priority_cells(priority_class: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a PriorityClass."""
    return [
        name(priority_class),
        priority_class.get("value", 0),
        priority_class.get("globalDefault", False),
        age(priority_class, now),
        priority_class.get("preemptionPolicy", "PreemptLowerPriority"),
    ]


def runtime_cells(runtime_class: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a RuntimeClass."""
    return [name(runtime_class), runtime_class.get("handler", ""), age(runtime_class, now)]


def migration_cells(migration: JsonObject, _now: datetime) -> list[Any]:
    """Return the table row for a StorageVersionMigration."""
    target = spec(migration).get("resource", {})
    return [name(migration), f"{target.get('resource', '')}.{target.get('group', '')}".rstrip(".")]


def _csr_state(request: JsonObject) -> str:
    """Return the Condition column of a certificate request, such as `Approved,Issued`."""
    kinds = {condition["type"] for condition in status(request).get("conditions") or ()}
    text = "Denied" if "Denied" in kinds else "Approved" if "Approved" in kinds else "Pending"
    if "Failed" in kinds:
        text += ",Failed"
    return f"{text},Issued" if status(request).get("certificate") else text


def request_cells(request: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a CertificateSigningRequest."""
    object_spec = spec(request)
    seconds = object_spec.get("expirationSeconds")
    return [
        name(request),
        age(request, now),
        object_spec.get("signerName") or NONE,
        object_spec.get("username", ""),
        NONE if seconds is None else format_age(seconds),
        _csr_state(request),
    ]


def trust_bundle_cells(bundle: JsonObject, _now: datetime) -> list[Any]:
    """Return the table row for a ClusterTrustBundle."""
    return [name(bundle), spec(bundle).get("signerName") or NONE]


def pod_request_cells(request: JsonObject, _now: datetime) -> list[Any]:
    """Return the table row for a PodCertificateRequest."""
    names = (spec(request).get(f"{prefix}Name", "") for prefix in ("pod", "serviceAccount", "node", "signer"))
    state = next((condition["type"] for condition in status(request).get("conditions") or ()), "Pending")
    return [name(request), *names, state]


def webhooks_cells(configuration: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a mutating or validating webhook configuration."""
    return [name(configuration), len(configuration.get("webhooks") or ()), age(configuration, now)]


def policy_cells(rules: str, policy: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an admission policy. `rules` is the field whose entries are counted."""
    object_spec = spec(policy)
    kind = object_spec.get("paramKind")
    param_kind = f"{kind['apiVersion']}/{kind['kind']}" if kind else UNSET
    return [name(policy), len(object_spec.get(rules) or ()), param_kind, age(policy, now)]


def binding_cells(binding: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a mutating or validating admission policy binding."""
    object_spec = spec(binding)
    ref = object_spec.get("paramRef")
    param_ref = UNSET
    if ref:
        namespace = ref.get("namespace")
        param_ref = f"{namespace}/{ref.get('name', '*')}" if namespace else ref.get("name", "*")
    return [name(binding), object_spec.get("policyName", ""), param_ref, age(binding, now)]


def api_service_cells(service: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an APIService."""
    ref = spec(service).get("service")
    backend = f"{ref['namespace']}/{ref['name']}" if ref else "Local"
    available = next((c for c in status(service).get("conditions") or () if c["type"] == "Available"), None)
    text = "Unknown" if available is None else str(available["status"])
    if available is not None and text != "True":
        text = f"{text} ({available.get('reason', '')})"
    return [name(service), backend, text, age(service, now)]


def flow_cells(schema: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a FlowSchema."""
    object_spec = spec(schema)
    level = (object_spec.get("priorityLevelConfiguration") or {}).get("name", NONE)
    method = (object_spec.get("distinguisherMethod") or {}).get("type", NONE)
    dangling = next((c for c in status(schema).get("conditions") or () if c["type"] == "Dangling"), None)
    missing = "?" if dangling is None else str(dangling["status"])
    return [name(schema), level, object_spec.get("matchingPrecedence", 0), method, age(schema, now), missing]


def level_cells(level: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a PriorityLevelConfiguration."""
    object_spec = spec(level)
    limited = object_spec.get("limited") or {}
    exempt = object_spec.get("exempt") or {}
    queuing = (limited.get("limitResponse") or {}).get("queuing") or {}
    shares = (limited or exempt).get("nominalConcurrencyShares", NONE)
    return [
        name(level),
        object_spec.get("type", ""),
        shares,
        queuing.get("queues", NONE),
        queuing.get("handSize", NONE),
        queuing.get("queueLengthLimit", NONE),
        age(level, now),
    ]


def component_cells(component: JsonObject, _now: datetime) -> list[Any]:
    """Return the table row for a ComponentStatus."""
    healthy: JsonObject = next(iter(component.get("conditions") or ()), {})
    state = "Healthy" if healthy.get("status") == "True" else "Unhealthy"
    return [name(component), state, healthy.get("message", ""), healthy.get("error", "")]


_WEBHOOKS = Printer(columns(integer("Webhooks"), AGE), webhooks_cells)
_ADMISSION = "admissionregistration.k8s.io"
_FLOW = "flowcontrol.apiserver.k8s.io"
PRINTERS = {
    "componentstatuses": Printer(columns("Status", "Message", "Error"), component_cells),
    "priorityclasses.scheduling.k8s.io": Printer(
        columns(integer("Value"), Column("Global-Default", type="boolean"), AGE, "PreemptionPolicy"),
        priority_cells,
    ),
    "runtimeclasses.node.k8s.io": Printer(columns("Handler", AGE), runtime_cells),
    "certificatesigningrequests.certificates.k8s.io": Printer(
        columns(AGE, "SignerName", "Requestor", "RequestedDuration", "Condition"), request_cells
    ),
    "storageversionmigrations.storagemigration.k8s.io": Printer(columns("Resource"), migration_cells),
    "clustertrustbundles.certificates.k8s.io": Printer(columns("SignerName"), trust_bundle_cells),
    "podcertificaterequests.certificates.k8s.io": Printer(
        columns("PodName", "ServiceAccountName", "NodeName", "SignerName", "State"), pod_request_cells
    ),
    f"validatingwebhookconfigurations.{_ADMISSION}": _WEBHOOKS,
    f"mutatingwebhookconfigurations.{_ADMISSION}": _WEBHOOKS,
    f"validatingadmissionpolicies.{_ADMISSION}": Printer(
        columns(integer("Validations"), "ParamKind", AGE), partial(policy_cells, "validations")
    ),
    f"validatingadmissionpolicybindings.{_ADMISSION}": Printer(
        columns("PolicyName", "ParamRef", AGE), binding_cells
    ),
    f"mutatingadmissionpolicies.{_ADMISSION}": Printer(
        columns(integer("Mutations"), "ParamKind", AGE), partial(policy_cells, "mutations")
    ),
    f"mutatingadmissionpolicybindings.{_ADMISSION}": Printer(
        columns("PolicyName", "ParamRef", AGE), binding_cells
    ),
    "apiservices.apiregistration.k8s.io": Printer(columns("Service", "Available", AGE), api_service_cells),
    f"flowschemas.{_FLOW}": Printer(
        columns("PriorityLevel", integer("MatchingPrecedence"), "DistinguisherMethod", AGE, "MissingPL"),
        flow_cells,
    ),
    f"prioritylevelconfigurations.{_FLOW}": Printer(
        columns("Type", "NominalConcurrencyShares", "Queues", "HandSize", "QueueLengthLimit", AGE),
        level_cells,
    ),
}
