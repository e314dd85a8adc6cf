"""Admission plugins for pod priority (KEP-268).

They resolve a pod's priorityClassName to a priority value and a preemption policy, and allow only one default
class.
"""

from edgekube.api.kinds.core_v1 import NAMESPACES, RESOURCE_QUOTAS
from edgekube.api.kinds.scheduling_v1 import PRIORITY_CLASSES
from edgekube.api.resource import Key
from edgekube.api.validation.cluster.priority_class import SYSTEM_CLASSES
from edgekube.apiserver.admission.podsecurity.plugin import PodSecurity
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

DEFAULT_POLICY = "PreemptLowerPriority"


class Priority:
    """Sets a Pod's priority from its PriorityClass, or from the default PriorityClass."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"pods"})

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage
        self._cached_default: tuple[int, JsonObject | None] = (-1, None)
        """A cache that holds the revision of the PriorityClasses and the default class at that revision."""

    async def admit(self, attributes: Attributes) -> None:
        """Set the pod's priority and preemption policy from its PriorityClass.

        Raises:
            Forbidden: The class does not exist, or the pod sets values that differ from those of the class.
        """
        spec = attributes.obj["spec"]
        if attributes.old is not None:
            # A manifest that replaces a pod usually lacks the fields that this plugin has set.
            old = attributes.old["spec"]
            spec |= {
                name: old[name] for name in ("priority", "preemptionPolicy") if name in old.keys() - spec
            }
            return
        found = await self._find_class(spec.get("priorityClassName", ""), attributes)
        if found is not None:
            spec["priorityClassName"] = found["metadata"]["name"]
        value = found.get("value", 0) if found is not None else 0
        if spec.get("priority", value) != value:
            raise attributes.forbid(
                f"the integer value of priority ({spec['priority']}) must not be provided in pod "
                f"spec; priority admission controller computed {value} from the given "
                "PriorityClass name"
            )
        spec["priority"] = value
        policy = (found or {}).get("preemptionPolicy") or DEFAULT_POLICY
        if spec.get("preemptionPolicy", policy) != policy:
            raise attributes.forbid(
                f"the string value of PreemptionPolicy ({spec['preemptionPolicy']}) must not be "
                f"provided in pod spec; priority admission controller computed {policy} from the "
                "given PriorityClass name"
            )
        spec["preemptionPolicy"] = policy

    readmit = admit

    async def _find_class(self, name: str, attributes: Attributes) -> JsonObject | None:
        if not name:
            return await self._default_class()
        if name in SYSTEM_CLASSES:
            return {"metadata": {"name": name}, "value": SYSTEM_CLASSES[name]}
        found = await self._storage.find(PRIORITY_CLASSES, Key("", name))
        if found is None:
            raise attributes.forbid(f"no PriorityClass with name {name} was found")
        return found

    async def _default_class(self) -> JsonObject | None:
        """Return the default PriorityClass, or None. If there are several, the lowest value wins."""
        revision = await self._storage.revision(PRIORITY_CLASSES)
        if self._cached_default[0] != revision:
            classes = await self._storage.list(PRIORITY_CLASSES, "")
            found = [tree for tree in classes if tree.get("globalDefault")]
            first = min(
                found, key=lambda tree: (tree.get("value", 0), tree["metadata"]["name"]), default=None
            )
            self._cached_default = (revision, first)
        return self._cached_default[1]


class CriticalPods:
    """Limits the system priority classes in namespaces that enforce a Pod Security level.

    A pod of such a class preempts the pods of other namespaces, and its node never evicts it. As with
    `limitedResources` in Kubernetes, a ResourceQuota that names the class permits its use.
    """

    verbs = frozenset({"create"})
    resources = frozenset({"pods"})

    def __init__(self, objects: ObjectReader, pod_security: PodSecurity) -> None:
        self._objects = objects
        self._pod_security = pod_security

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if the pod has a system priority class that its namespace may not use."""
        wanted = attributes.obj["spec"].get("priorityClassName")
        name = attributes.target.namespace
        # A node creates only the mirror pods of static pods that already run.
        if wanted not in SYSTEM_CLASSES or name == "kube-system" or "system:nodes" in attributes.user.groups:
            return
        namespace = await self._objects.find(NAMESPACES, Key("", name))
        if namespace and not self._pod_security.is_confined(namespace):
            return
        if not any(
            scope["operator"] == "In" and wanted in scope["values"]
            for quota in await self._objects.list(RESOURCE_QUOTAS, name)
            for scope in quota.get("spec", {}).get("scopeSelector", {}).get("matchExpressions", ())
        ):
            raise attributes.forbid(
                f"the namespace {name} enforces a Pod Security level, so the priority class {wanted} needs a "
                "ResourceQuota whose scopeSelector names it. Create one, or use another class"
            )


class OneDefaultPriority:
    """Rejects a second PriorityClass with globalDefault."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"priorityclasses.scheduling.k8s.io"})

    def __init__(self, objects: ObjectReader) -> None:
        self._storage = objects

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if both this PriorityClass and another one set `globalDefault`."""
        if not attributes.obj.get("globalDefault"):
            return
        for tree in await self._storage.list(PRIORITY_CLASSES, ""):
            name = tree["metadata"]["name"]
            if tree.get("globalDefault") and name != attributes.obj["metadata"].get("name"):
                raise attributes.forbid(
                    f"PriorityClass {name} is already marked as default. Only one default can exist"
                )
