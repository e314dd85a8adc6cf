"""Generates warnings for Pods and pod templates."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from edgekube.api import names
from edgekube.api.helpers.annotations import APPARMOR_PREFIX
from edgekube.api.warnings.addresses import address
from edgekube.api.warnings.data_sources import dropped_source
from edgekube.api.warnings.fractional_bytes import fraction, fractions
from edgekube.api.warnings.node_labels import LABELS, in_terms
from edgekube.lib.json_types import JsonObject

CONTAINERS = ("initContainers", "containers", "ephemeralContainers")
OBSOLETE_ANNOTATIONS = {
    "scheduler.alpha.kubernetes.io/critical-pod": (
        'non-functional in v1.16+; use the "priorityClassName" field instead'
    ),
    "security.alpha.kubernetes.io/sysctls": 'non-functional in v1.11+; use the "sysctls" field instead',
    "security.alpha.kubernetes.io/unsafe-sysctls": (
        'non-functional in v1.11+; use the "sysctls" field instead'
    ),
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
"""The volume types that the kubelet no longer mounts, each with its warning."""
RECOMMENDED = "which can result in surprising behavior; a DNS label is recommended"
NULL_SELECTOR_WARNING = "a null labelSelector results in matching no pod"
IGNORED = "ignored, because edgekube does not support this alpha field"
OWNER_REMEDY = "To give a container access to the files, set securityContext.fsGroup in the pod"
MAX_COMPARED = 16
"""The maximum number of earlier definitions of a port that each new one is compared with.

A pod may have thousands of them.
"""
Files = list[tuple[str, str]]
"""Pairs of a file path and a description of its source.

The description is "" if the volume has only one source.
"""
SOURCES = {
    "configMap": ("ConfigMap", "name"),
    "secret": ("Secret", "secretName"),
    "downwardAPI": ("DownwardAPI", ""),
}


def pod(tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a Pod."""
    yield from _name_warnings(tree, "the Pod's hostname")
    yield from _pod_warnings(tree, "")


def template_at(*fields: str) -> Callable[[JsonObject], Iterator[str]]:
    """Return a function that yields the warnings for the pod template at the path `fields`."""

    def rule(tree: JsonObject) -> Iterator[str]:
        found: Any = tree
        for name in fields:
            found = (found or {}).get(name)
        return _pod_warnings(found or {}, ".".join(fields) + ".")

    return rule


def named_template_at(*fields: str) -> Callable[[JsonObject], Iterator[str]]:
    """Return a function that yields warnings for an object's name and its pod template.

    Use it for kinds whose pods are named after the object. The name of such an object should be a DNS label.

    Args:
        fields: The path of the pod template in the object.
    """
    template = template_at(*fields)

    def rule(tree: JsonObject) -> Iterator[str]:
        yield from _name_warnings(tree, "Pod names and hostnames")
        yield from template(tree)

    return rule


def _name_warnings(tree: JsonObject, usage: str) -> Iterator[str]:
    if problems := names.label(tree["metadata"].get("name", "")):
        yield f"metadata.name: this is used in {usage}, {RECOMMENDED}: [{' '.join(problems)}]"


def removed_volume_types(volume: JsonObject, path: str) -> Iterator[str]:
    """Yield a warning if a volume has a type that Kubernetes no longer supports."""
    for name in PLUGINS.keys() & volume.keys():
        yield f"{path}.{name}: {PLUGINS[name]}"


def _pod_warnings(tree: JsonObject, prefix: str) -> Iterator[str]:
    """Yield the warnings for a Pod or pod template."""
    spec = tree.get("spec") or {}
    yield from _placement(spec, f"{prefix}spec")
    yield from _annotations(spec, (tree.get("metadata") or {}).get("annotations") or {}, prefix)
    yield from _volumes(spec.get("volumes") or (), f"{prefix}spec")
    yield from _other_fields(spec, f"{prefix}spec")
    if spec.get("terminationGracePeriodSeconds", 0) < 0:
        yield f"{prefix}spec.terminationGracePeriodSeconds: {GRACE}"
    found = [
        (container, f"{prefix}spec.{field_name}[{index}]")
        for field_name in CONTAINERS
        for index, container in enumerate(spec.get(field_name) or ())
    ]
    for container, path in found:
        yield from fractions(container.get("resources"), f"{path}.resources")
        yield from _shadowed_variables(container.get("env") or (), path)
        yield from ignored_in_mounts(container, path)
    yield from ports(found)


GRACE = "must be >= 0; negative values are invalid and will be treated as 1"


def _other_fields(spec: JsonObject, path: str) -> Iterator[str]:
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
        field_path = f"{path}.topologySpreadConstraints[{index}]"
        key = spread.get("topologyKey")
        if key in LABELS:
            yield f"{field_path}.topologyKey: {key} is {LABELS[key]}"
        if spread.get("labelSelector") is None:
            yield f"{field_path}.labelSelector: {NULL_SELECTOR_WARNING}"
    affinity = spec.get("affinity")
    if affinity:
        yield from _affinity(affinity, f"{path}.affinity")


REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def _affinity(affinity: JsonObject, path: str) -> Iterator[str]:
    nodes = affinity.get("nodeAffinity") or {}
    terms = (nodes.get(REQUIRED) or {}).get("nodeSelectorTerms") or ()
    yield from in_terms(terms, f"{path}.nodeAffinity.{REQUIRED}.nodeSelectorTerms[{{}}]")
    preferences = [entry.get("preference") or {} for entry in nodes.get(PREFERRED) or ()]
    yield from in_terms(preferences, f"{path}.nodeAffinity.{PREFERRED}[{{}}].preference")
    for field_name in ("podAffinity", "podAntiAffinity"):
        found = affinity.get(field_name) or {}
        for index, term in enumerate(found.get(REQUIRED) or ()):
            if term.get("labelSelector") is None:
                yield f"{path}.{field_name}.{REQUIRED}[{index}].labelSelector: {NULL_SELECTOR_WARNING}"
        for index, entry in enumerate(found.get(PREFERRED) or ()):
            if (entry.get("podAffinityTerm") or {}).get("labelSelector") is None:
                yield (
                    f"{path}.{field_name}.{PREFERRED}[{index}].podAffinityTerm.labelSelector: "
                    f"{NULL_SELECTOR_WARNING}"
                )


def _annotations(spec: JsonObject, annotations: JsonObject, prefix: str) -> Iterator[str]:
    field_path = f"{prefix}metadata.annotations"
    for name in OBSOLETE_ANNOTATIONS.keys() & annotations.keys():
        yield f"{field_path}[{name}]: {OBSOLETE_ANNOTATIONS[name]}"
    if SECCOMP in annotations and not (spec.get("securityContext") or {}).get("seccompProfile"):
        yield f"{field_path}[{SECCOMP}]: {SECCOMP_FIELD}"
    for container in (entry for field_name in CONTAINERS for entry in spec.get(field_name) or ()):
        context = container.get("securityContext") or {}
        name = container.get("name", "")
        if CONTAINER_SECCOMP + name in annotations and not context.get("seccompProfile"):
            yield f"{field_path}[{CONTAINER_SECCOMP}{name}]: {SECCOMP_FIELD}"
        if prefix and APPARMOR_PREFIX + name in annotations and not context.get("appArmorProfile"):
            yield f"{field_path}[{APPARMOR_PREFIX}{name}]: {APPARMOR_FIELD}"


def _volumes(volumes: Sequence[JsonObject], path: str) -> Iterator[str]:
    for index, volume in enumerate(volumes):
        yield from removed_volume_types(volume, f"{path}.volumes[{index}]")
        yield from ignored_in_volume(volume, f"{path}.volumes[{index}]")
        template = ((volume.get("ephemeral") or {}).get("volumeClaimTemplate") or {}).get("spec")
        if template:
            field_path = f"{path}.volumes[{index}].ephemeral.volumeClaimTemplate.spec"
            yield from fractions(template.get("resources"), f"{field_path}.resources", ("storage",))
            yield from dropped_source(template, field_path)
    yield from overlapping_paths(volumes)


def _repeated(items: Iterable[JsonObject] | None, field: str, path: str) -> Iterator[str]:
    seen = set()
    for index, item in enumerate(items or ()):
        value = item.get(field, "")
        if value in seen:
            yield f'{path}[{index}].{field}: duplicate {field} "{value}"'
        seen.add(value)


def _shadowed_variables(variables: Iterable[JsonObject], path: str) -> Iterator[str]:
    """Yield a warning for each environment variable that hides one with the same name.

    A variable that refers to the previous definition, as in `$(PATH):/bin`, causes no warning.
    """
    seen = set()
    for index, variable in enumerate(variables):
        name = variable.get("name", "")
        value = variable.get("value", "")
        used = f"$({name})"
        if name in seen and (variable.get("valueFrom") or value == used or used not in value):
            yield (
                f'{path}.env[{index}]: hides previous definition of "{name}", which may be dropped '
                "when using apply"
            )
        seen.add(name)


def ignored_in_mounts(container: JsonObject, path: str) -> Iterator[str]:
    """Yield a warning for each volume mount of a container that has `bindMountOptions`.

    Kubernetes 1.37 silently drops these fields unless the feature gates VolumeBindMountOptions,
    EmptyDirVolumeMode and AtomicWriteVolumeUserFields are enabled. The fields restrict access to files, so
    the user needs to know that they have no effect.
    """
    for index, mount in enumerate(container.get("volumeMounts") or ()):
        if mount.get("bindMountOptions"):
            yield (
                f"{path}.volumeMounts[{index}].bindMountOptions: {IGNORED}. "
                "Use a PersistentVolume with mountOptions instead"
            )


def ignored_in_volume(volume: JsonObject, path: str) -> Iterator[str]:
    """Yield a warning for the mode of an emptyDir volume, and for each field that sets a file's owner."""
    if (volume.get("emptyDir") or {}).get("mode") is not None:
        yield f"{path}.emptyDir.mode: {IGNORED}. Run chmod in an init container instead"
    for kind in ("configMap", "secret", "downwardAPI", "projected"):
        for field_path in _owner_fields(volume.get(kind) or {}, f"{path}.{kind}"):
            yield f"{field_path}: {IGNORED}. {OWNER_REMEDY}"


def _owner_fields(source: JsonObject, path: str) -> Iterator[str]:
    """Yield the paths of the fields that set an owner in a volume source, its items or its projections."""
    for name in ("defaultUser", "user"):
        if source.get(name) is not None:
            yield f"{path}.{name}"
    for index, item in enumerate(source.get("items") or ()):
        yield from _owner_fields(item, f"{path}.items[{index}]")
    for index, projection in enumerate(source.get("sources") or ()):
        for kind, nested in projection.items():
            yield from _owner_fields(nested or {}, f"{path}.sources[{index}].{kind}")


def ports(containers: Sequence[tuple[JsonObject, str]]) -> Iterator[str]:
    """Yield a warning for each duplicate port number or port name.

    Args:
        containers: Pairs of a container and its field path.
    """
    found = [
        (port, f"{path}.ports[{index}]")
        for container, path in containers
        for index, port in enumerate(container.get("ports") or ())
    ]
    if found:
        yield from _numbers(found)
        yield from _names(found)


def _numbers(found: Sequence[tuple[JsonObject, str]]) -> Iterator[str]:
    seen: dict[tuple[int, str], list[tuple[JsonObject, str]]] = {}
    for port, path in found:
        others = seen.setdefault((port.get("containerPort", 0), port.get("protocol", "TCP")), [])
        for other, other_path in others:
            if conflict := _conflict(port, other):
                yield f"{path}: {conflict} port definition with {other_path}"
        if len(others) < MAX_COMPARED:
            others.append((port, path))


def _conflict(first_port: JsonObject, other: JsonObject) -> str:
    """Describe how two definitions of a port conflict, or return "" if they do not."""
    (host, number), (other_host, other_number) = (
        (port.get("hostIP", ""), port.get("hostPort", 0)) for port in (first_port, other)
    )
    if (host, number) == (other_host, other_number):
        return "duplicate"
    if not number or not other_number:
        return "overlapping"
    return "dangerously ambiguous" if number == other_number and bool(host) != bool(other_host) else ""


def _names(found: Sequence[tuple[JsonObject, str]]) -> Iterator[str]:
    seen: dict[str, str] = {}
    for port, path in found:
        name = port.get("name", "")
        if name in seen:
            first = seen[name]
            yield (
                f'{path}: duplicate port name "{name}" with {first}, services and probes that select '
                f"ports by name will use {first}"
            )
        elif name:
            seen[name] = path


def overlapping_paths(volumes: Iterable[JsonObject]) -> Iterator[str]:
    """Yield a warning for each pair of overlapping file paths within a volume."""
    for volume in volumes:
        name = volume.get("name", "")
        for field, (kind, name_field) in SOURCES.items():
            items = (volume.get(field) or {}).get("items")
            if items and len(items) > 1:
                description = f'{kind} "{volume[field].get(name_field, "")}"' if name_field else kind
                yield from _overlap_warnings(
                    [(item.get("path", ""), "") for item in items], name, description
                )
        sources = (volume.get("projected") or {}).get("sources") or ()
        if not all(sources):
            yield f'volume "{name}" (Projected) has no sources provided'
        if len(sources) > 1:
            yield from _overlap_warnings(
                [file for source in sources for file in _projected(source)], name, "Projected"
            )


def _projected(source: JsonObject) -> Files:
    if token := source.get("serviceAccountToken"):
        return [(token.get("path", ""), "ServiceAccountToken")]
    for field, (kind, name_field) in SOURCES.items():
        if found := source.get(field):
            origin = f'{kind} "{found.get("name", "")}"' if name_field else kind
            return [(item.get("path", ""), origin) for item in found.get("items") or ()]
    return []


def _overlap_warnings(files: Files, volume: str, description: str) -> Iterator[str]:
    seen: Files = []
    for path, source in files:
        current = path.rstrip("/")
        for other, origin in seen:
            if current and other and _overlaps(current, other):
                one = _format_path(current, source)
                two = _format_path(other, origin)
                yield f'volume "{volume}" ({description}): overlapping paths: {one} with {two}'
        seen.append((current, source))


def _format_path(path: str, source: str) -> str:
    return f'"{path}" ({source})' if source else f'"{path}"'


def _overlaps(one: str, other: str) -> bool:
    """Return whether two file paths are equal, or one is a directory above the other."""
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")
