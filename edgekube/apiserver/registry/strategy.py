"""Defines what happens to each kind on create and update, like the registry strategies in Kubernetes.

Each entry in `STRATEGIES` lists functions that modify decoded objects. Kinds without an entry use `DEFAULT`.
A write to the main resource never changes the status. A write to the `status` subresource changes only status
and metadata.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from edgekube.api.defaults.pod import pod_level_resources
from edgekube.api.helpers.qos import qos_class
from edgekube.api.patch.tree import restore_field
from edgekube.api.resource import WRITABLE_METADATA, AnyResource, Durability
from edgekube.apiserver.registry.strategies import claims, leases, pods, services, workloads
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject

OnCreate = Callable[[JsonObject], None]
OnUpdate = Callable[[JsonObject, JsonObject], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Strategy:
    """The fields that are set, kept or dropped when an object of one kind is written."""

    on_create: tuple[OnCreate, ...] = ()
    on_admitted: tuple[OnCreate, ...] = ()
    """Hooks that run on a new object after mutating admission, to derive values from fields that it may set.
    """
    on_update: tuple[OnUpdate, ...] = ()
    """Hooks that are called with the new and the old object."""
    generation_of: tuple[str, ...] = ("spec",)
    """The top-level fields whose change increments the generation. Empty for kinds without a generation."""
    generation_of_rest: bool = False
    """Whether a change to any field except metadata increments the generation, as for custom resources.

    The status is also excluded if it has its own subresource.
    """
    keeps_status: bool = False
    """Whether a create request may set the status."""
    allow_create_on_update: bool = False
    """Whether a PUT request creates the object if it does not exist."""
    status_keeps: tuple[str, ...] = ()
    """The metadata fields that a write to the status cannot change."""
    status_durability: Durability = Durability.SOFT
    durable_change: Callable[[JsonObject, JsonObject | None], bool] | None = None
    """For a volatile kind, a function of the new and old object that returns True if the write must be
    durable.
    """
    returns_deleted: bool = False
    """Whether DELETE returns the object instead of a Status."""
    orphans: bool = False
    """Whether DELETE orphans dependents by default, as it did when the kind was introduced."""
    protected: frozenset[str] = frozenset()
    """The names of the objects that cannot be deleted."""


SCHEDULING_GATED = {
    "type": "PodScheduled",
    "status": "False",
    "reason": "SchedulingGated",
    "message": "Scheduling is blocked due to non-empty scheduling gates",
}


def set_pod_pending(pod: JsonObject) -> None:
    """Set the initial status of a new Pod."""
    pod_level_resources(pod["spec"])
    pod["status"] = {"phase": "Pending", "qosClass": qos_class(pod["spec"])}
    if pod["spec"].get("schedulingGates"):
        pod["status"]["conditions"] = [
            {**SCHEDULING_GATED, "lastTransitionTime": pod["metadata"].get("creationTimestamp")}
        ]


def keep_qos(new: JsonObject, old: JsonObject) -> None:
    """Keep the stored QoS class of a Pod if an update omits it."""
    before = (old.get("status") or {}).get("qosClass")
    if before:
        new.setdefault("status", {}).setdefault("qosClass", before)


def match_pod_ips(new: JsonObject, _old: JsonObject) -> None:
    """Make a Pod's podIP equal to the first entry of its podIPs.

    If they differ, podIP takes precedence, because old clients set only podIP.
    """
    status = new.get("status", {})
    first = status["podIPs"][0].get("ip") if status.get("podIPs") else None
    if status.get("podIP", first) != first:
        status["podIPs"] = [{"ip": status["podIP"]}]
    elif first:
        status["podIP"] = first


def keep_pod_resources(new: JsonObject, old: JsonObject) -> None:
    """Keep a Pod's stored `spec.resources` if an update from an older client omits that field."""
    if "resources" in old["spec"]:
        new["spec"].setdefault("resources", old["spec"]["resources"])


def set_namespace_active(namespace: JsonObject) -> None:
    """Set the phase of a new Namespace and add the finalizer for the namespace controller."""
    namespace["status"] = {"phase": "Active"}
    finalizers = namespace.setdefault("spec", {}).setdefault("finalizers", [])
    if "kubernetes" not in finalizers:
        finalizers.append("kubernetes")


def keep_finalizers(new: JsonObject, old: JsonObject) -> None:
    """Keep the spec.finalizers of a Namespace, which only `/finalize` can change."""
    spec = new.setdefault("spec", {})
    if finalizers := (old.get("spec") or {}).get("finalizers"):
        spec["finalizers"] = finalizers
    else:
        spec.pop("finalizers", None)


def merge_string_data(secret: JsonObject, _old: JsonObject | None = None) -> None:
    """Encode the write-only stringData of a Secret as base64 and move it into data."""
    import base64  # noqa: PLC0415 - needed only for Secrets

    if strings := secret.pop("stringData", None):
        data = secret.setdefault("data", {})
        data.update({name: base64.b64encode(text.encode()).decode() for name, text in strings.items()})


def keep_secret_names(account: JsonObject, _old: JsonObject | None = None) -> None:
    """Remove everything except the name from a ServiceAccount's references to Secrets."""
    if "secrets" in account:
        account["secrets"] = [{"name": each["name"]} if "name" in each else {} for each in account["secrets"]]


def set_volume_pending(obj: JsonObject) -> None:
    """Set the phase of a new PersistentVolume or PersistentVolumeClaim to Pending."""
    obj["status"] = {"phase": "Pending"}


def stamp_phase(new: JsonObject, old: JsonObject | None = None) -> None:
    """Set a PersistentVolume's lastPhaseTransitionTime, unless the client set it (KEP-3762)."""
    status = new.setdefault("status", {})
    before = (old or {}).get("status", {})
    field = "lastPhaseTransitionTime"
    if status.get("phase") != before.get("phase") and status.get(field) in {None, before.get(field)}:
        status[field] = format_time(utcnow())
    elif field in before:
        status.setdefault(field, before[field])


def keep_spec(new: JsonObject, old: JsonObject) -> None:
    """Keep the stored spec of a CertificateSigningRequest, which is immutable."""
    restore_field(new, old, "spec")


def stamp_taints(new: JsonObject, _old: JsonObject | None = None) -> None:
    """Set timeAdded on the taints of a ResourceSlice or DeviceTaintRule that lack it."""
    spec = new.get("spec", {})
    device_taints = (taint for device in spec.get("devices", ()) for taint in device.get("taints", ()))
    for taint in (spec.get("taint", {}), *device_taints):
        taint.setdefault("timeAdded", format_time(utcnow()))


def name_after_uid(obj: JsonObject) -> None:
    """Name a new LimitRange after its UID if it has no name."""
    obj["metadata"].setdefault("name", obj["metadata"]["uid"])


def set_unattached(obj: JsonObject) -> None:
    """Set the initial status of a new VolumeAttachment."""
    obj["status"] = {"attached": False}


def set_empty_status(obj: JsonObject) -> None:
    """Set an empty status on a new object.

    Kubernetes always returns this status, because the Go field is not a pointer.
    """
    obj["status"] = {}


def set_empty_load_balancer(obj: JsonObject) -> None:
    """Set the initial status of a new Service or Ingress."""
    obj["status"] = {"loadBalancer": {}}


def set_local_available(service: JsonObject) -> None:
    """Mark a new APIService as available if the API server itself serves that API."""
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
    """Set the initial status of a new CustomResourceDefinition."""
    definition["status"] = {
        "acceptedNames": {"kind": "", "plural": ""},
        "conditions": [],
        "storedVersions": [each["name"] for each in definition["spec"]["versions"] if each["storage"]],
    }


def add_stored_version(new: JsonObject, old: JsonObject) -> None:
    """List the storage version of a changed CustomResourceDefinition before any object is stored in it."""
    if new["spec"] != old["spec"]:
        status = new.get("status") or {}
        current = [each.get("name") for each in new["spec"].get("versions", ()) if each.get("storage")]
        stored = dict.fromkeys([*(status.get("storedVersions") or ()), *current])
        new["status"] = {**status, "storedVersions": list(stored)}


DEFAULT = Strategy()
PLAIN = Strategy(generation_of=())
CUSTOM = Strategy(generation_of_rest=True, status_keeps=WRITABLE_METADATA)
CUSTOM_WITHOUT_STATUS = replace(CUSTOM, keeps_status=True)
CREATED_BY_UPDATE = Strategy(generation_of=(), allow_create_on_update=True)
DEPLOYMENT = Strategy(
    on_create=(set_empty_status,), generation_of=("spec", "annotations"), status_keeps=("labels",)
)

EMPTY_STATUS = Strategy(on_create=(set_empty_status,))
STATUS_ALONE = replace(EMPTY_STATUS, status_keeps=WRITABLE_METADATA)
NETWORKING: Mapping[str, Strategy] = {
    "ingresses.networking.k8s.io": Strategy(
        on_create=(set_empty_load_balancer,), status_durability=Durability.DURABLE
    ),
    "servicecidrs.networking.k8s.io": Strategy(
        status_keeps=WRITABLE_METADATA,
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
        status_keeps=WRITABLE_METADATA, on_create=(set_empty_status,), generation_of=()
    ),
}
STORAGE: Mapping[str, Strategy] = {
    "storageclasses.storage.k8s.io": Strategy(generation_of=(), returns_deleted=True),
    "volumeattributesclasses.storage.k8s.io": Strategy(generation_of=(), returns_deleted=True),
    "volumeattachments.storage.k8s.io": Strategy(
        on_create=(set_unattached,),
        status_keeps=WRITABLE_METADATA,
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
        on_create=(set_definition_defaults,),
        on_update=(add_stored_version,),
        status_durability=Durability.DURABLE,
        returns_deleted=True,
    ),
    "priorityclasses.scheduling.k8s.io": Strategy(
        generation_of=("value", "globalDefault", "description", "preemptionPolicy"),
        protected=frozenset({"system-node-critical", "system-cluster-critical"}),
    ),
    "deviceclasses.resource.k8s.io": Strategy(returns_deleted=True),
    # The status is durable, so that a device is not allocated twice after a power cut.
    "resourceclaims.resource.k8s.io": Strategy(
        status_keeps=WRITABLE_METADATA,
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
        status_keeps=WRITABLE_METADATA,
        on_update=(stamp_taints,),
        returns_deleted=True,
    ),
    "runtimeclasses.node.k8s.io": CREATED_BY_UPDATE,
    "validatingwebhookconfigurations.admissionregistration.k8s.io": Strategy(generation_of=("webhooks",)),
    "mutatingwebhookconfigurations.admissionregistration.k8s.io": Strategy(generation_of=("webhooks",)),
    "validatingadmissionpolicies.admissionregistration.k8s.io": STATUS_ALONE,
    "apiservices.apiregistration.k8s.io": Strategy(
        on_create=(set_local_available,), status_keeps=WRITABLE_METADATA, generation_of=()
    ),
    "storageversionmigrations.storagemigration.k8s.io": replace(STATUS_ALONE, generation_of=()),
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
    "limitranges": replace(CREATED_BY_UPDATE, on_create=(name_after_uid,)),
}

RBAC = ("roles", "rolebindings", "clusterroles", "clusterrolebindings")

STRATEGIES: Mapping[str, Strategy] = {
    "pods": Strategy(
        on_create=(set_empty_status,),
        on_admitted=(set_pod_pending, pods.merge_label_keys),
        on_update=(keep_qos, keep_pod_resources, match_pod_ips),
        status_keeps=("ownerReferences", "deletionTimestamp", "deletionGracePeriodSeconds"),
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


def strategy_of(resource: AnyResource) -> Strategy:
    """Return the rules that set, keep or drop fields when an object of a resource is written."""
    if resource.custom is not None:
        return CUSTOM if "status" in resource.subresources else CUSTOM_WITHOUT_STATUS
    return STRATEGIES.get(resource.group_resource, DEFAULT)


def durability_of(resource: AnyResource, new: JsonObject, old: JsonObject | None = None) -> Durability:
    """Return how durably the datastore must save a write to an object (not to a subresource).

    Args:
        old: The stored object, or None for a create.
    """
    durable = strategy_of(resource).durable_change
    return Durability.DURABLE if durable is not None and durable(new, old) else resource.durability


def prepare_create(resource: AnyResource, obj: JsonObject) -> None:
    """Prepare a new object for admission. Its server-controlled metadata must already be set."""
    strategy = strategy_of(resource)
    if not strategy.keeps_status:
        obj.pop("status", None)
    if strategy.generation_of:
        obj["metadata"]["generation"] = 1
    for hook in strategy.on_create:
        hook(obj)


def finish_create(resource: AnyResource, obj: JsonObject) -> None:
    """Prepare a new object for validation, after admission may have changed it."""
    for hook in strategy_of(resource).on_admitted:
        hook(obj)


def prepare_update(resource: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Prepare an update of the main resource by changing `new` in place.

    This restores the stored status, runs the update hooks and increments the generation if necessary.
    """
    strategy = strategy_of(resource)
    if "status" in resource.subresources:
        restore_field(new, old, "status")
    for hook in strategy.on_update:
        hook(new, old)
    if strategy.generation_of_rest:
        is_changed = {**new, "metadata": None} != {**old, "metadata": None}
    else:
        is_changed = any(
            _generation_field(new, f) != _generation_field(old, f) for f in strategy.generation_of
        )
    if is_changed:
        new["metadata"]["generation"] = old["metadata"].get("generation", 0) + 1


def prepare_status(resource: AnyResource, new: JsonObject, old: JsonObject) -> None:
    """Prepare a status update by resetting all of `new` except status and metadata to `old`."""
    for field in old.keys() | new.keys():
        if field not in {"status", "metadata", "kind", "apiVersion"}:
            restore_field(new, old, field)
    strategy = strategy_of(resource)
    for field in strategy.status_keeps:
        restore_field(new["metadata"], old["metadata"], field)
    for hook in strategy.on_update:
        hook(new, old)


def _generation_field(obj: JsonObject, field: str) -> object:
    return obj.get(field) or (obj["metadata"].get(field) if field in {"annotations", "labels"} else None)
