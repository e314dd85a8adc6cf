"""
Create and update strategies of each kind (registry strategies in Kubernetes).

A row names functions over JSON trees; kinds without a row get `DEFAULT`. Writes to the main
resource never touch status, writes to `status` never touch anything but status and metadata.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from edgekube.api.defaults.pod import pod_level_resources
from edgekube.api.helpers.qos import qos_class
from edgekube.api.resource import AnyResource, Durability
from edgekube.apiserver.registry.strategies import claims, leases, pods, services, workloads
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject

OnCreate = Callable[[JsonObject], None]
OnUpdate = Callable[[JsonObject, JsonObject], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Strategy:
    """One kind's create and update strategy: what is set, kept and dropped."""

    on_create: tuple[OnCreate, ...] = ()
    on_admitted: tuple[OnCreate, ...] = ()
    """Called with a new object after mutating admission, for what follows from fields that this may set."""
    on_update: tuple[OnUpdate, ...] = ()
    """Called with the new and the old form."""
    generation_of: tuple[str, ...] = ("spec",)
    """Top-level fields whose change counts as a new generation; () for kinds without generation."""
    generation_of_rest: bool = False
    """Whether every field but metadata, and but a status with a subresource of its own, counts (custom resources)."""
    keeps_status: bool = False
    """Whether status may be sent with a create."""
    allow_create_on_update: bool = False
    """Whether PUT of a missing object creates it."""
    status_keeps: tuple[str, ...] = ()
    """Metadata that a write to status does not change."""
    status_durability: Durability = Durability.SOFT
    durable_change: Callable[[JsonObject, JsonObject | None], bool] | None = None
    """Which writes (new and old form) of a volatile kind are durable all the same."""
    returns_deleted: bool = False
    """Whether DELETE answers with the object instead of a Status."""
    orphans: bool = False
    """Whether dependents stay when a DELETE does not say what becomes of them (as in the kind's first days)."""
    protected: frozenset[str] = frozenset()
    """Names that may not be deleted."""


SCHEDULING_GATED = {
    "type": "PodScheduled",
    "status": "False",
    "reason": "SchedulingGated",
    "message": "Scheduling is blocked due to non-empty scheduling gates",
}


def set_pod_pending(pod: JsonObject) -> None:
    """Give a new Pod its first status."""
    pod_level_resources(pod["spec"])
    pod["status"] = {"phase": "Pending", "qosClass": qos_class(pod["spec"])}
    if pod["spec"].get("schedulingGates"):
        pod["status"]["conditions"] = [
            {**SCHEDULING_GATED, "lastTransitionTime": pod["metadata"].get("creationTimestamp")}
        ]


def keep_qos(new: JsonObject, old: JsonObject) -> None:
    """Keep the QoS class. Kubernetes refuses another; here that would lose the rest of a node's report."""
    before = (old.get("status") or {}).get("qosClass")
    if before:
        new.setdefault("status", {})["qosClass"] = before


def match_pod_ips(new: JsonObject, _old: JsonObject) -> None:
    """Make podIP the first of podIPs; where they differ podIP counts, since old clients know no other."""
    status = new.get("status", {})
    first = status["podIPs"][0].get("ip") if status.get("podIPs") else None
    if status.get("podIP", first) != first:
        status["podIPs"] = [{"ip": status["podIP"]}]
    elif first:
        status["podIP"] = first


def keep_pod_resources(new: JsonObject, old: JsonObject) -> None:
    """Clients from before pod-level resources drop the field."""
    if "resources" in old["spec"]:
        new["spec"].setdefault("resources", old["spec"]["resources"])


def set_namespace_active(namespace: JsonObject) -> None:
    """Give a new Namespace its phase and the finalizer that the namespace controller takes away."""
    namespace["status"] = {"phase": "Active"}
    finalizers = namespace.setdefault("spec", {}).setdefault("finalizers", [])
    if "kubernetes" not in finalizers:
        finalizers.append("kubernetes")


def keep_finalizers(new: JsonObject, old: JsonObject) -> None:
    """spec.finalizers of a Namespace change through `/finalize` only."""
    spec = new.setdefault("spec", {})
    if finalizers := (old.get("spec") or {}).get("finalizers"):
        spec["finalizers"] = finalizers
    else:
        spec.pop("finalizers", None)


def merge_string_data(secret: JsonObject, _old: JsonObject | None = None) -> None:
    """Move stringData, which is write-only, into data, base64-encoded."""
    import base64  # noqa: PLC0415 - only Secrets

    if strings := secret.pop("stringData", None):
        data = secret.setdefault("data", {})
        data.update({name: base64.b64encode(text.encode()).decode() for name, text in strings.items()})


def keep_secret_names(account: JsonObject, _old: JsonObject | None = None) -> None:
    """Keep of a ServiceAccount's references to Secrets only the names."""
    if "secrets" in account:
        account["secrets"] = [{"name": each["name"]} if "name" in each else {} for each in account["secrets"]]


def set_volume_pending(obj: JsonObject) -> None:
    """Give a new PersistentVolume or claim its phase."""
    obj["status"] = {"phase": "Pending"}


def stamp_phase(new: JsonObject, old: JsonObject | None = None) -> None:
    """Set a PersistentVolume's lastPhaseTransitionTime, unless its writer does (KEP-3762)."""
    status = new.setdefault("status", {})
    before = (old or {}).get("status", {})
    field = "lastPhaseTransitionTime"
    if status.get("phase") != before.get("phase") and status.get(field) in {None, before.get(field)}:
        status[field] = format_time(utcnow())
    elif field in before:
        status.setdefault(field, before[field])


def keep_spec(new: JsonObject, old: JsonObject) -> None:
    """Keep the spec: it is immutable (CertificateSigningRequests)."""
    _carry(new, old, "spec")


def stamp_taints(new: JsonObject, _old: JsonObject | None = None) -> None:
    """Give the taints of a ResourceSlice or a DeviceTaintRule their timeAdded."""
    spec = new.get("spec", {})
    listed = (taint for device in spec.get("devices", ()) for taint in device.get("taints", ()))
    for taint in (spec.get("taint", {}), *listed):
        taint.setdefault("timeAdded", format_time(utcnow()))


def set_unattached(obj: JsonObject) -> None:
    """Give a new VolumeAttachment its status."""
    obj["status"] = {"attached": False}


def set_empty_status(obj: JsonObject) -> None:
    """Give a new object an empty status: in Go it is no pointer, so it shows."""
    obj["status"] = {}


def set_empty_load_balancer(obj: JsonObject) -> None:
    """Give a new Service or Ingress its status."""
    obj["status"] = {"loadBalancer": {}}


def set_local_available(service: JsonObject) -> None:
    """An APIService that this server serves itself is available at once."""
    service["status"] = {}
    if "service" not in service.get("spec", {}):
        service["status"]["conditions"] = [
            {
                "lastTransitionTime": service["metadata"]["creationTimestamp"],
                "message": "Local APIServices are always available",
                "reason": "Local",
                "status": "True",
                "type": "Available",
            }
        ]


def set_definition_defaults(definition: JsonObject) -> None:
    """Give a new definition its status."""
    definition["status"] = {
        "acceptedNames": {"kind": "", "plural": ""},
        "conditions": [],
        "storedVersions": [each["name"] for each in definition["spec"]["versions"] if each["storage"]],
    }


ALL_METADATA = ("labels", "annotations", "finalizers", "ownerReferences")
DEFAULT = Strategy()
PLAIN = Strategy(generation_of=())
CUSTOM = Strategy(generation_of_rest=True, status_keeps=ALL_METADATA)
CUSTOM_WITHOUT_STATUS = replace(CUSTOM, keeps_status=True)
CREATED_BY_UPDATE = Strategy(generation_of=(), allow_create_on_update=True)
DEPLOYMENT = Strategy(
    on_create=(set_empty_status,), generation_of=("spec", "annotations"), status_keeps=("labels",)
)

EMPTY_STATUS = Strategy(on_create=(set_empty_status,))
STATUS_ALONE = replace(EMPTY_STATUS, status_keeps=ALL_METADATA)
NETWORKING: Mapping[str, Strategy] = {
    "ingresses.networking.k8s.io": Strategy(
        on_create=(set_empty_load_balancer,), status_durability=Durability.DURABLE
    ),
    "servicecidrs.networking.k8s.io": Strategy(
        status_keeps=ALL_METADATA,
        on_create=(set_empty_status,),
        generation_of=(),
        status_durability=Durability.DURABLE,
    ),
    "ipaddresses.networking.k8s.io": PLAIN,
    "certificatesigningrequests.certificates.k8s.io": Strategy(
        on_create=(set_empty_status,), on_update=(keep_spec,), generation_of=()
    ),
    "clustertrustbundles.certificates.k8s.io": PLAIN,
    "podcertificaterequests.certificates.k8s.io": Strategy(
        status_keeps=ALL_METADATA, on_create=(set_empty_status,), generation_of=()
    ),
}
STORAGE: Mapping[str, Strategy] = {
    "storageclasses.storage.k8s.io": Strategy(generation_of=(), returns_deleted=True),
    "volumeattributesclasses.storage.k8s.io": Strategy(generation_of=(), returns_deleted=True),
    "volumeattachments.storage.k8s.io": Strategy(
        on_create=(set_unattached,),
        status_keeps=ALL_METADATA,
        generation_of=(),
        returns_deleted=True,
        status_durability=Durability.DURABLE,
    ),
    "csidrivers.storage.k8s.io": Strategy(generation_of=(), returns_deleted=True),
    "csinodes.storage.k8s.io": Strategy(generation_of=(), returns_deleted=True),
    "csistoragecapacities.storage.k8s.io": PLAIN,
}
CONFIGURATION: Mapping[str, Strategy] = {
    "customresourcedefinitions.apiextensions.k8s.io": Strategy(
        on_create=(set_definition_defaults,), status_durability=Durability.DURABLE, returns_deleted=True
    ),
    "priorityclasses.scheduling.k8s.io": Strategy(
        generation_of=("value", "globalDefault", "description", "preemptionPolicy"),
        protected=frozenset({"system-node-critical", "system-cluster-critical"}),
    ),
    "deviceclasses.resource.k8s.io": Strategy(returns_deleted=True),
    # Durable: after a power cut a device must not be given out a second time.
    "resourceclaims.resource.k8s.io": Strategy(
        status_keeps=ALL_METADATA,
        on_create=(set_empty_status,),
        generation_of=(),
        returns_deleted=True,
        status_durability=Durability.DURABLE,
    ),
    "resourceclaimtemplates.resource.k8s.io": Strategy(generation_of=(), returns_deleted=True),
    "resourceslices.resource.k8s.io": Strategy(
        on_create=(stamp_taints,), on_update=(stamp_taints,), returns_deleted=True
    ),
    "devicetaintrules.resource.k8s.io": Strategy(
        on_create=(set_empty_status, stamp_taints),
        status_keeps=ALL_METADATA,
        on_update=(stamp_taints,),
        returns_deleted=True,
    ),
    "runtimeclasses.node.k8s.io": CREATED_BY_UPDATE,
    "validatingwebhookconfigurations.admissionregistration.k8s.io": Strategy(generation_of=("webhooks",)),
    "mutatingwebhookconfigurations.admissionregistration.k8s.io": Strategy(generation_of=("webhooks",)),
    "validatingadmissionpolicies.admissionregistration.k8s.io": STATUS_ALONE,
    "apiservices.apiregistration.k8s.io": Strategy(
        on_create=(set_local_available,), status_keeps=ALL_METADATA, generation_of=()
    ),
    "flowschemas.flowcontrol.apiserver.k8s.io": STATUS_ALONE,
    "prioritylevelconfigurations.flowcontrol.apiserver.k8s.io": STATUS_ALONE,
}
WORKLOADS: Mapping[str, Strategy] = {
    "deployments.apps": DEPLOYMENT,
    "replicasets.apps": Strategy(on_create=(workloads.set_no_replicas,)),
    "statefulsets.apps": Strategy(on_create=(workloads.set_no_stateful_replicas,)),
    "daemonsets.apps": Strategy(
        on_create=(workloads.set_no_daemons, workloads.count_template_generation),
        on_update=(workloads.count_template_generation,),
    ),
    "controllerrevisions.apps": PLAIN,
    "replicationcontrollers": Strategy(on_create=(workloads.set_no_replicas,), orphans=True),
    "podtemplates": Strategy(generation_of=("template",), returns_deleted=True),
    "jobs.batch": Strategy(on_create=(workloads.generate_selector,), orphans=True),
    "cronjobs.batch": EMPTY_STATUS,
    "horizontalpodautoscalers.autoscaling": Strategy(on_create=(workloads.set_never_scaled,)),
    "poddisruptionbudgets.policy": Strategy(
        on_create=(workloads.set_no_disruptions,), status_durability=Durability.DURABLE
    ),
    "resourcequotas": Strategy(on_create=(set_empty_status,), generation_of=(), returns_deleted=True),
    "limitranges": CREATED_BY_UPDATE,
}

RBAC = ("roles", "rolebindings", "clusterroles", "clusterrolebindings")

STRATEGIES: Mapping[str, Strategy] = {
    "pods": Strategy(
        on_create=(set_empty_status,),
        on_admitted=(set_pod_pending, pods.merge_label_keys),
        on_update=(keep_qos, keep_pod_resources, match_pod_ips),
        status_keeps=("ownerReferences",),
        returns_deleted=True,
    ),
    "nodes": Strategy(generation_of=(), keeps_status=True),
    "namespaces": Strategy(
        on_create=(set_namespace_active,),
        on_update=(keep_finalizers,),
        generation_of=(),
        status_durability=Durability.DURABLE,
        protected=frozenset({"default", "kube-system", "kube-public"}),
    ),
    "configmaps": PLAIN,
    "secrets": Strategy(on_create=(merge_string_data,), on_update=(merge_string_data,), generation_of=()),
    "serviceaccounts": Strategy(
        on_create=(keep_secret_names,), on_update=(keep_secret_names,), generation_of=(), returns_deleted=True
    ),
    "services": Strategy(
        on_create=(set_empty_load_balancer,),
        on_update=(services.drop_type_dependent_fields, services.patch_allocated_values),
        generation_of=(),
        allow_create_on_update=True,
        returns_deleted=True,
        status_durability=Durability.DURABLE,
    ),
    "endpoints": CREATED_BY_UPDATE,
    "endpointslices.discovery.k8s.io": Strategy(
        generation_of=("endpoints", "ports", "addressType", "labels")
    ),
    "events": Strategy(generation_of=(), allow_create_on_update=True, keeps_status=True),
    "leases.coordination.k8s.io": Strategy(
        generation_of=(), allow_create_on_update=True, durable_change=leases.changes_holder
    ),
    "persistentvolumes": Strategy(
        on_create=(set_volume_pending, stamp_phase),
        on_update=(stamp_phase,),
        generation_of=(),
        returns_deleted=True,
        status_durability=Durability.DURABLE,
    ),
    "persistentvolumeclaims": Strategy(
        on_create=(set_volume_pending,),
        on_admitted=(claims.match_data_sources,),
        on_update=(claims.match_data_sources,),
        generation_of=(),
        returns_deleted=True,
        status_durability=Durability.DURABLE,
    ),
    **{f"{plural}.rbac.authorization.k8s.io": CREATED_BY_UPDATE for plural in RBAC},
    **WORKLOADS,
    **NETWORKING,
    **STORAGE,
    **CONFIGURATION,
}


def strategy_of(row: AnyResource) -> Strategy:
    """Return the row's strategy."""
    if row.custom is not None:
        return CUSTOM if "status" in row.subresources else CUSTOM_WITHOUT_STATUS
    return STRATEGIES.get(row.group_resource, DEFAULT)


def durability_of(row: AnyResource, new: JsonObject, old: JsonObject | None = None) -> Durability:
    """Return how durable a write of the main resource is."""
    durable = strategy_of(row).durable_change
    return Durability.DURABLE if durable is not None and durable(new, old) else row.durability


def prepare_create(row: AnyResource, obj: JsonObject) -> None:
    """Make a decoded, stamped object ready for admission."""
    strategy = strategy_of(row)
    if not strategy.keeps_status:
        obj.pop("status", None)
    if strategy.generation_of:
        obj["metadata"]["generation"] = 1
    for hook in strategy.on_create:
        hook(obj)


def finish_create(row: AnyResource, obj: JsonObject) -> None:
    """Make a new object that admission may have changed ready for validation."""
    for hook in strategy_of(row).on_admitted:
        hook(obj)


def prepare_update(row: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Bring an update of the main resource into line with the stored form."""
    strategy = strategy_of(row)
    if "status" in row.subresources:
        _carry(new, old, "status")
    for hook in strategy.on_update:
        hook(new, old)
    counts = strategy.generation_of
    if strategy.generation_of_rest:
        counts = tuple((new.keys() | old.keys()) - {"metadata", "kind", "apiVersion"})
    if counts and any(_part(new, f) != _part(old, f) for f in counts):
        new["metadata"]["generation"] = old["metadata"].get("generation", 0) + 1


def prepare_status(row: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Keep of a status write only status and metadata."""
    for field in old.keys() | new.keys():
        if field not in {"status", "metadata", "kind", "apiVersion"}:
            _carry(new, old, field)
    strategy = strategy_of(row)
    for field in strategy.status_keeps:
        _carry(new["metadata"], old["metadata"], field)
    for hook in strategy.on_update:
        hook(new, old)


def _carry(new: JsonObject, old: JsonObject, field: str) -> None:
    if field in old:
        new[field] = old[field]
    else:
        new.pop(field, None)


def _part(obj: JsonObject, field: str) -> object:
    return obj.get(field) or (obj["metadata"].get(field) if field in {"annotations", "labels"} else None)
