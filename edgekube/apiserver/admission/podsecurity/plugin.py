"""The PodSecurity admission plugin, which enforces the Pod Security Standards.

A Namespace's labels select the standard, and the server's default applies without them. A pod that violates
the standard is rejected or causes a warning. A workload such as a Deployment only causes a warning. Making a
Namespace stricter causes warnings about its existing pods.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from edgekube.api.errors import Cause, Invalid
from edgekube.api.kinds.core_v1 import NAMESPACES, PODS
from edgekube.api.podsecurity.inline_volumes import ANNOTATION, inline_volume_refusal
from edgekube.api.podsecurity.policy import (
    LEVELS,
    PREFIX,
    Policy,
    Standard,
    label_errors,
    policy_of,
    violation_message,
    violations,
)
from edgekube.api.resource import Key
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.lib.json_types import JsonObject

TEMPLATE_PATHS: Mapping[str, tuple[str, ...]] = {
    "replicationcontrollers": ("spec", "template"),
    "podtemplates": ("template",),
    "deployments.apps": ("spec", "template"),
    "replicasets.apps": ("spec", "template"),
    "daemonsets.apps": ("spec", "template"),
    "statefulsets.apps": ("spec", "template"),
    "jobs.batch": ("spec", "template"),
    "cronjobs.batch": ("spec", "jobTemplate", "spec", "template"),
}
"""The path to the pod template in each workload resource."""
CONTAINERS = ("initContainers", "containers", "ephemeralContainers")
MAX_PODS_CHECKED = 3000
"""The maximum number of existing pods that are checked when a Namespace's labels change."""


@dataclass(frozen=True, slots=True)
class Exemptions:
    """Users, namespaces and runtime classes that are exempt from the Pod Security Standards."""

    users: frozenset[str] = frozenset()
    namespaces: frozenset[str] = frozenset()
    runtime_classes: frozenset[str] = frozenset()


class PodSecurity:
    """Checks pods and pod templates against the Pod Security Standards of their Namespace."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"pods", "namespaces", *TEMPLATE_PATHS})

    def __init__(
        self, objects: ObjectReader, default: Policy | None = None, exempt: Exemptions | None = None
    ) -> None:
        self._storage = objects
        self._default = default or Policy()
        self._exempt = exempt or Exemptions()

    async def validate(self, attributes: Attributes) -> None:
        """Check a pod, a workload's pod template or a Namespace's labels.

        A violation in a pod template only adds a warning.

        Raises:
            Forbidden: A pod violates the enforced standard.
            Invalid: A Namespace has a pod security label that cannot be parsed.
        """
        resource = attributes.target.resource.group_resource
        if resource == "namespaces":
            await self._check_namespace(attributes)
            return
        policy, annotations = await self._policy(attributes)
        if policy.idle and ANNOTATION not in annotations:
            return
        if resource == "pods":
            if attributes.old is not None and _security_unchanged(attributes.obj, attributes.old):
                return
            self._check_pod(attributes, policy)
            spec = attributes.obj["spec"]
            level = policy.enforce.level
            if reason := inline_volume_refusal(spec, annotations, level=level):
                raise attributes.forbid(reason, cause="PodSecurityViolated")
        else:
            self._check_template(attributes, policy, TEMPLATE_PATHS[resource])

    def is_confined(self, namespace: JsonObject) -> bool:
        """Return whether a Namespace enforces the level `baseline` or `restricted`."""
        meta = namespace["metadata"]
        level = policy_of(meta.get("labels") or {}, self._default).enforce.level
        return level != "privileged" and meta["name"] not in self._exempt.namespaces

    async def _policy(self, attributes: Attributes) -> tuple[Policy, Mapping[str, str]]:
        """Return the Pod Security Standards that apply to the request's Namespace.

        The second value of the result holds the Namespace's annotations.
        """
        namespace = attributes.target.namespace
        found = await self._storage.find(NAMESPACES, Key("", namespace))
        metadata = found["metadata"] if found else {}
        is_exempt = namespace in self._exempt.namespaces or attributes.user.name in self._exempt.users
        policy = Policy() if is_exempt else policy_of(metadata.get("labels") or {}, self._default)
        return policy, metadata.get("annotations") or {}

    def _check_pod(self, attributes: Attributes, policy: Policy) -> None:
        obj = attributes.obj
        if obj["spec"].get("runtimeClassName") in self._exempt.runtime_classes:
            return
        attributes.audit_annotations[f"{PREFIX}enforce-policy"] = str(policy.enforce)
        _audit(attributes, policy.audit, obj["metadata"], obj["spec"])
        if violated := violations(policy.enforce, obj["metadata"], obj["spec"]):
            raise attributes.forbid(
                violation_message(policy.enforce, violated).replace("violate", "violates", 1),
                cause="PodSecurityViolated",
            )
        _warn(attributes, policy.warn, obj["metadata"], obj["spec"])

    def _check_template(self, attributes: Attributes, policy: Policy, path: Sequence[str]) -> None:
        template = get_path(attributes.obj, path)
        old = get_path(attributes.old or {}, path)
        spec = template.get("spec") or {}
        if not spec or template == old or spec.get("runtimeClassName") in self._exempt.runtime_classes:
            return
        _audit(attributes, policy.audit, template.get("metadata") or {}, spec)
        _warn(attributes, policy.warn, template.get("metadata") or {}, spec)

    async def _check_namespace(self, attributes: Attributes) -> None:
        labels = attributes.obj["metadata"].get("labels") or {}
        name = attributes.obj["metadata"].get("name", "")
        before = None if attributes.old is None else attributes.old["metadata"].get("labels") or {}
        if label_errors(labels) and (before is None or label_errors(labels) != label_errors(before)):
            raise _invalid(name, labels)
        if before is None or name in self._exempt.namespaces:
            return
        new = policy_of(labels, self._default).enforce
        old = policy_of(before, self._default).enforce
        if new == old or not _stricter(new, old):
            return
        pods = self._storage.iterate(PODS, name, limit=MAX_PODS_CHECKED)
        attributes.warnings += await _existing_pod_warnings(pods, new, name, self._exempt)


def _stricter(new: Standard, old: Standard) -> bool:
    """Return whether pods that met the old Pod Security Standard may violate the new one.

    A different version of the same level, such as `baseline`, counts as stricter.
    """
    if new.level == LEVELS[0]:
        return False
    return LEVELS.index(new.level) > LEVELS.index(old.level) or (
        new.level == old.level and new.version != old.version
    )


async def _existing_pod_warnings(
    pods: AsyncIterator[JsonObject], standard: Standard, namespace: str, exempt: Exemptions
) -> list[str]:
    """Return warnings about existing pods that violate a Pod Security Standard.

    Pods with the same violations share one warning.
    """
    pods_by_violation: dict[str, list[str]] = {}
    async for pod in pods:
        if pod["spec"].get("runtimeClassName") in exempt.runtime_classes:
            continue
        if found := violations(standard, pod["metadata"], pod["spec"]):
            pods_by_violation.setdefault(", ".join(violation.reason for violation in found), []).append(
                pod["metadata"]["name"]
            )
    if not pods_by_violation:
        return []
    lines = []
    for summary, names in pods_by_violation.items():
        others = len(names) - 1
        more = f" (and {others} other pod{'s' if others > 1 else ''})" if others else ""
        lines.append(f"{min(names)}{more}: {summary}")
    head = f'existing pods in namespace "{namespace}" violate the new PodSecurity enforce level "{standard}"'
    return [head, *sorted(lines)]


def _audit(attributes: Attributes, standard: Standard, metadata: JsonObject, spec: JsonObject) -> None:
    if violated := violations(standard, metadata, spec):
        attributes.audit_annotations[f"{PREFIX}audit-violations"] = (
            f"would {violation_message(standard, violated)}"
        )


def _warn(attributes: Attributes, standard: Standard, metadata: JsonObject, spec: JsonObject) -> None:
    if violated := violations(standard, metadata, spec):
        attributes.warnings.append(f"would {violation_message(standard, violated)}")


def _security_unchanged(new: JsonObject, old: JsonObject) -> bool:
    """Return whether a pod update leaves all security-relevant fields unchanged."""
    return _security_fields(new) == _security_fields(old)


def _security_fields(pod: JsonObject) -> tuple[Any, ...]:
    """Return the fields of a pod that can affect its compliance with a Pod Security Standard.

    The images count too, as in Kubernetes. Otherwise, a user could run any code in a privileged pod that was
    created before the standard was enforced.
    """
    spec = pod["spec"]
    containers = [
        [{name: value for name, value in c.items() if name != "resources"} for c in spec.get(field) or ()]
        for field in CONTAINERS
    ]
    annotations = pod["metadata"].get("annotations") or {}
    profiles = {name: value for name, value in annotations.items() if "apparmor" in name}
    return containers, spec.get("securityContext"), profiles


def get_path(tree: Any, path: Sequence[str]) -> JsonObject:
    """Return the object at a path of keys, or {} if it is missing."""
    for step in path:
        tree = tree.get(step) or {}
    return dict(tree)


def _invalid(name: str, labels: Mapping[str, str]) -> Invalid:
    causes = [
        Cause("FieldValueInvalid", f'Invalid value: "{value}": {reason}', f"metadata.labels[{label}]")
        for label, value, reason in label_errors(labels)
    ]
    joined = "; ".join(f"{cause.field}: {cause.message}" for cause in causes)
    text = f"[{joined.replace('; ', ', ')}]" if len(causes) > 1 else joined
    return Invalid(f'Namespace "{name}" is invalid: {text}', kind="Namespace", name=name, causes=causes)
