"""Warnings of Pods and pod templates."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from edgekube.api import names
from edgekube.api.validation.pods.pod_fields import APPARMOR
from edgekube.api.warnings.addresses import address
from edgekube.api.warnings.fractional_bytes import fraction, fractions
from edgekube.api.warnings.node_labels import LABELS, in_terms
from edgekube.api.warnings.ports import ports
from edgekube.api.warnings.volume_paths import overlapping_paths
from edgekube.lib.json_types import JsonObject

CONTAINERS = ("initContainers", "containers", "ephemeralContainers")
NOTES = {
    "scheduler.alpha.kubernetes.io/critical-pod": 'non-functional in v1.16+; use the "priorityClassName" field instead',
    "security.alpha.kubernetes.io/sysctls": 'non-functional in v1.11+; use the "sysctls" field instead',
    "security.alpha.kubernetes.io/unsafe-sysctls": 'non-functional in v1.11+; use the "sysctls" field instead',
}
SECCOMP = "seccomp.security.alpha.kubernetes.io/pod"
CONTAINER_SECCOMP = "container.seccomp.security.alpha.kubernetes.io/"
SECCOMP_FIELD = 'non-functional in v1.27+; use the "seccompProfile" field instead'
APPARMOR_FIELD = 'deprecated since v1.30; use the "appArmorProfile" field instead'
PLUGINS = {
    "photonPersistentDisk": "deprecated in v1.11, non-functional in v1.16+",
    "gitRepo": "deprecated in v1.11, and disabled by default in v1.33+",
    "scaleIO": "deprecated in v1.16, non-functional in v1.22+",
    "flocker": "deprecated in v1.22, non-functional in v1.25+",
    "storageos": "deprecated in v1.22, non-functional in v1.25+",
    "quobyte": "deprecated in v1.22, non-functional in v1.25+",
    "glusterfs": "deprecated in v1.25, non-functional in v1.26+",
    "cephfs": "deprecated in v1.28, non-functional in v1.31+",
    "rbd": "deprecated in v1.28, non-functional in v1.31+",
}
"""Kinds of volumes that no kubelet mounts any more."""
RECOMMENDED = "which can result in surprising behavior; a DNS label is recommended"
NOTHING = "a null labelSelector results in matching no pod"


def pod(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings of a Pod."""
    yield from _named(tree, "the Pod's hostname")
    yield from _whole(tree, "")


def template_at(*fields: str) -> Callable[[JsonObject], Iterator[str]]:
    """Return what yields the warnings of the template at a place of an object."""

    def rule(tree: JsonObject) -> Iterator[str]:
        found: Any = tree
        for name in fields:
            found = (found or {}).get(name)
        return _whole(found or {}, ".".join(fields) + ".")

    return rule


def named_template_at(*fields: str) -> Callable[[JsonObject], Iterator[str]]:
    """Return the same, for objects after which pods are named."""
    template = template_at(*fields)

    def rule(tree: JsonObject) -> Iterator[str]:
        yield from _named(tree, "Pod names and hostnames")
        yield from template(tree)

    return rule


def _named(tree: JsonObject, where: str) -> Iterator[str]:
    if wrong := names.label(tree["metadata"].get("name", "")):
        yield f"metadata.name: this is used in {where}, {RECOMMENDED}: [{' '.join(wrong)}]"


def removed_volume_types(volume: JsonObject, path: str) -> Iterator[str]:
    """Yield the kinds of a volume that are none any more."""
    for name in () if PLUGINS.keys().isdisjoint(volume) else PLUGINS.keys() & volume.keys():
        yield f"{path}.{name}: {PLUGINS[name]}"


def _whole(tree: JsonObject, at: str) -> Iterator[str]:
    """Yield the warnings of a PodSpec; only fields that are present are checked, since every create passes here."""
    spec = tree.get("spec") or {}
    notes = (tree.get("metadata") or {}).get("annotations")
    if not PLACEMENT.isdisjoint(spec):
        yield from _placement(spec, f"{at}spec")
    if notes:
        yield from _notes(spec, notes, at)
    if volumes := spec.get("volumes"):
        yield from _volumes(volumes, f"{at}spec")
    if not SELDOM.isdisjoint(spec):
        yield from _seldom(spec, f"{at}spec")
    if spec.get("terminationGracePeriodSeconds", 0) < 0:
        yield f"{at}spec.terminationGracePeriodSeconds: {GRACE}"
    found = [
        (container, f"{at}spec.{sort}[{index}]")
        for sort in CONTAINERS
        for index, container in enumerate(spec.get(sort) or ())
    ]
    for container, path in found:
        if resources := container.get("resources"):
            yield from fractions(resources, f"{path}.resources")
        if variables := container.get("env"):
            yield from _hidden(variables, path)
    yield from ports(found)


PLACEMENT = frozenset({"nodeSelector", "topologySpreadConstraints", "affinity"})
SELDOM = frozenset({"hostAliases", "imagePullSecrets", "overhead", "dnsConfig"})
GRACE = "must be >= 0; negative values are invalid and will be treated as 1"


def _seldom(spec: JsonObject, path: str) -> Iterator[str]:
    yield from _repeated(spec.get("hostAliases"), "ip", f"{path}.hostAliases")
    yield from _repeated(spec.get("imagePullSecrets"), "name", f"{path}.imagePullSecrets")
    for index, secret in enumerate(spec.get("imagePullSecrets") or ()):
        if not secret.get("name"):
            yield f'{path}.imagePullSecrets[{index}].name: invalid empty name ""'
    yield from fraction(spec.get("overhead"), f"{path}.overhead")
    for index, server in enumerate((spec.get("dnsConfig") or {}).get("nameservers") or ()):
        yield from address(f"{path}.dnsConfig.nameservers[{index}]", server)
    for index, alias in enumerate(spec.get("hostAliases") or ()):
        yield from address(f"{path}.hostAliases[{index}].ip", alias.get("ip", ""))


def _placement(spec: JsonObject, path: str) -> Iterator[str]:
    for key in spec.get("nodeSelector") or ():
        if key in LABELS:
            yield f"{path}.nodeSelector[{key}]: {LABELS[key]}"
    for index, spread in enumerate(spec.get("topologySpreadConstraints") or ()):
        where = f"{path}.topologySpreadConstraints[{index}]"
        key = spread.get("topologyKey")
        if key in LABELS:
            yield f"{where}.topologyKey: {key} is {LABELS[key]}"
        if spread.get("labelSelector") is None:
            yield f"{where}.labelSelector: {NOTHING}"
    affinity = spec.get("affinity")
    if affinity:
        yield from _affinity(affinity, f"{path}.affinity")


REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def _affinity(affinity: JsonObject, path: str) -> Iterator[str]:
    nodes = affinity.get("nodeAffinity") or {}
    terms = (nodes.get(REQUIRED) or {}).get("nodeSelectorTerms") or ()
    yield from in_terms(terms, f"{path}.nodeAffinity.{REQUIRED}.nodeSelectorTerms[{{}}]")
    preferences = [one.get("preference") or {} for one in nodes.get(PREFERRED) or ()]
    yield from in_terms(preferences, f"{path}.nodeAffinity.{PREFERRED}[{{}}].preference")
    for sort in ("podAffinity", "podAntiAffinity"):
        found = affinity.get(sort) or {}
        for index, term in enumerate(found.get(REQUIRED) or ()):
            if term.get("labelSelector") is None:
                yield f"{path}.{sort}.{REQUIRED}[{index}].labelSelector: {NOTHING}"
        for index, one in enumerate(found.get(PREFERRED) or ()):
            if (one.get("podAffinityTerm") or {}).get("labelSelector") is None:
                yield f"{path}.{sort}.{PREFERRED}[{index}].podAffinityTerm.labelSelector: {NOTHING}"


def _notes(spec: JsonObject, notes: JsonObject, at: str) -> Iterator[str]:
    where = f"{at}metadata.annotations"
    for name in NOTES.keys() & notes.keys():
        yield f"{where}[{name}]: {NOTES[name]}"
    if SECCOMP in notes and not (spec.get("securityContext") or {}).get("seccompProfile"):
        yield f"{where}[{SECCOMP}]: {SECCOMP_FIELD}"
    for container in (one for sort in CONTAINERS for one in spec.get(sort) or ()):
        context = container.get("securityContext") or {}
        name = container.get("name", "")
        if CONTAINER_SECCOMP + name in notes and not context.get("seccompProfile"):
            yield f"{where}[{CONTAINER_SECCOMP}{name}]: {SECCOMP_FIELD}"
        if at and APPARMOR + name in notes and not context.get("appArmorProfile"):
            yield f"{where}[{APPARMOR}{name}]: {APPARMOR_FIELD}"


def _volumes(volumes: Sequence[JsonObject], path: str) -> Iterator[str]:
    for index, volume in enumerate(volumes):
        yield from removed_volume_types(volume, f"{path}.volumes[{index}]")
        template = ((volume.get("ephemeral") or {}).get("volumeClaimTemplate") or {}).get("spec")
        if template:
            where = f"{path}.volumes[{index}].ephemeral.volumeClaimTemplate.spec.resources"
            yield from fractions(template.get("resources"), where, ("storage",))
    yield from overlapping_paths(volumes)


def _repeated(items: Iterable[JsonObject] | None, field: str, path: str) -> Iterator[str]:
    seen = set()
    for index, item in enumerate(items or ()):
        value = item.get(field, "")
        if value in seen:
            yield f'{path}[{index}].{field}: duplicate {field} "{value}"'
        seen.add(value)


def _hidden(variables: Iterable[JsonObject], path: str) -> Iterator[str]:
    """Yield variables that hide an earlier one of their name without using it."""
    seen = set()
    for index, variable in enumerate(variables):
        name = variable.get("name", "")
        value = variable.get("value", "")
        used = f"$({name})"
        if name in seen and (variable.get("valueFrom") or value == used or used not in value):
            yield f'{path}.env[{index}]: hides previous definition of "{name}", which may be dropped when using apply'
        seen.add(name)
