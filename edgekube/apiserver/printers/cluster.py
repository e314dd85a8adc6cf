"""Printers of cluster configuration: priority and runtime classes, webhooks, policies, APIServices, flow schemas."""

from datetime import datetime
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


def priority_cells(kind: JsonObject, now: datetime) -> list[Any]:
    """Return a PriorityClass' cells."""
    return [
        name(kind),
        kind.get("value", 0),
        kind.get("globalDefault", False),
        age(kind, now),
        kind.get("preemptionPolicy", "PreemptLowerPriority"),
    ]


def runtime_cells(kind: JsonObject, now: datetime) -> list[Any]:
    """Return a RuntimeClass' cells."""
    return [name(kind), kind.get("handler", ""), age(kind, now)]


def _csr_state(request: JsonObject) -> str:
    """Return `Approved,Issued` and the like."""
    kinds = {condition["type"] for condition in status(request).get("conditions") or ()}
    text = "Denied" if "Denied" in kinds else "Approved" if "Approved" in kinds else "Pending"
    if "Failed" in kinds:
        text += ",Failed"
    return f"{text},Issued" if status(request).get("certificate") else text


def request_cells(request: JsonObject, now: datetime) -> list[Any]:
    """Return a CertificateSigningRequest's cells."""
    about = spec(request)
    seconds = about.get("expirationSeconds")
    return [
        name(request),
        age(request, now),
        about.get("signerName") or NONE,
        about.get("username", ""),
        NONE if seconds is None else format_age(seconds),
        _csr_state(request),
    ]


def trust_bundle_cells(bundle: JsonObject, _now: datetime) -> list[Any]:
    """Return a ClusterTrustBundle's cells."""
    return [name(bundle), spec(bundle).get("signerName") or NONE]


def pod_request_cells(request: JsonObject, _now: datetime) -> list[Any]:
    """Return a PodCertificateRequest's cells."""
    names = (spec(request).get(f"{whose}Name", "") for whose in ("pod", "serviceAccount", "node", "signer"))
    state = next((each["type"] for each in status(request).get("conditions") or ()), "Pending")
    return [name(request), *names, state]


def webhooks_cells(configuration: JsonObject, now: datetime) -> list[Any]:
    """Return a webhook configuration's cells."""
    return [name(configuration), len(configuration.get("webhooks") or ()), age(configuration, now)]


def policy_cells(policy: JsonObject, now: datetime) -> list[Any]:
    """Return a ValidatingAdmissionPolicy's cells."""
    about = spec(policy)
    kind = about.get("paramKind")
    shown = f"{kind['apiVersion']}/{kind['kind']}" if kind else UNSET
    return [name(policy), len(about.get("validations") or ()), shown, age(policy, now)]


def mutations_cells(policy: JsonObject, now: datetime) -> list[Any]:
    """Return a MutatingAdmissionPolicy's cells."""
    about = spec(policy)
    kind = about.get("paramKind")
    shown = f"{kind['apiVersion']}/{kind['kind']}" if kind else UNSET
    return [name(policy), len(about.get("mutations") or ()), shown, age(policy, now)]


def binding_cells(binding: JsonObject, now: datetime) -> list[Any]:
    """Return a ValidatingAdmissionPolicyBinding's cells."""
    about = spec(binding)
    ref = about.get("paramRef")
    shown = UNSET
    if ref:
        space = ref.get("namespace")
        shown = f"{space}/{ref.get('name', '*')}" if space else ref.get("name", "*")
    return [name(binding), about.get("policyName", ""), shown, age(binding, now)]


def api_service_cells(service: JsonObject, now: datetime) -> list[Any]:
    """Return an APIService's cells."""
    ref = spec(service).get("service")
    where = f"{ref['namespace']}/{ref['name']}" if ref else "Local"
    available = next((c for c in status(service).get("conditions") or () if c["type"] == "Available"), None)
    text = "Unknown" if available is None else str(available["status"])
    if available is not None and text != "True":
        text = f"{text} ({available.get('reason', '')})"
    return [name(service), where, text, age(service, now)]


def flow_cells(schema: JsonObject, now: datetime) -> list[Any]:
    """Return a FlowSchema's cells."""
    about = spec(schema)
    level = (about.get("priorityLevelConfiguration") or {}).get("name", NONE)
    method = (about.get("distinguisherMethod") or {}).get("type", NONE)
    dangling = next((c for c in status(schema).get("conditions") or () if c["type"] == "Dangling"), None)
    missing = "?" if dangling is None else str(dangling["status"])
    return [name(schema), level, about.get("matchingPrecedence", 0), method, age(schema, now), missing]


def level_cells(level: JsonObject, now: datetime) -> list[Any]:
    """Return a PriorityLevelConfiguration's cells."""
    about = spec(level)
    limited = about.get("limited") or {}
    exempt = about.get("exempt") or {}
    queuing = (limited.get("limitResponse") or {}).get("queuing") or {}
    shares = (limited or exempt).get("nominalConcurrencyShares", NONE)
    return [
        name(level),
        about.get("type", ""),
        shares,
        queuing.get("queues", NONE),
        queuing.get("handSize", NONE),
        queuing.get("queueLengthLimit", NONE),
        age(level, now),
    ]


def component_cells(component: JsonObject, _now: datetime) -> list[Any]:
    """Return a ComponentStatus' cells."""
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
    "clustertrustbundles.certificates.k8s.io": Printer(columns("SignerName"), trust_bundle_cells),
    "podcertificaterequests.certificates.k8s.io": Printer(
        columns("PodName", "ServiceAccountName", "NodeName", "SignerName", "State"), pod_request_cells
    ),
    f"validatingwebhookconfigurations.{_ADMISSION}": _WEBHOOKS,
    f"mutatingwebhookconfigurations.{_ADMISSION}": _WEBHOOKS,
    f"validatingadmissionpolicies.{_ADMISSION}": Printer(
        columns(integer("Validations"), "ParamKind", AGE), policy_cells
    ),
    f"validatingadmissionpolicybindings.{_ADMISSION}": Printer(
        columns("PolicyName", "ParamRef", AGE), binding_cells
    ),
    f"mutatingadmissionpolicies.{_ADMISSION}": Printer(
        columns(integer("Mutations"), "ParamKind", AGE), mutations_cells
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
