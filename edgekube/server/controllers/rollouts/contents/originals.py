"""Finds the ConfigMaps and Secrets that a pod template uses, and their overrides for sites and nodes."""

from collections.abc import Iterable

from edgekube.api.edge.pod_config import ConfigObject
from edgekube.api.edge.stamp import scope_of, source_of
from edgekube.api.helpers.node_labels import ZONE
from edgekube.api.helpers.pod_references import BACKUP_SECRET, ConfigUse, config_uses
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import AnyResource, Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informers
from edgekube.server.controllers import service_account_tokens
from edgekube.server.controllers.namespace_defaults import ROOT_CA

OVERRIDES_ANNOTATION = "edgekube.io/overrides"
SCOPE_ANNOTATIONS = {"site": "edgekube.io/for-site", "node": "edgekube.io/for-node"}
ROTATION_ANNOTATION = "edgekube.io/rotation"
RESOURCES: dict[str, AnyResource] = {"ConfigMap": core.CONFIG_MAPS, "Secret": core.SECRETS}


class Originals:
    """Looks up the objects that the owner maintains."""

    def __init__(self, informers: Informers) -> None:
        self._caches = {kind: informers.of(resource) for kind, resource in RESOURCES.items()}
        self._overrides = {kind: informers.index(each, overridden) for kind, each in RESOURCES.items()}

    def find(self, namespace: str, entry: str) -> ConfigObject | None:
        """Return the object for an entry. If several override the same thing, the oldest one is used."""
        kind, _, name = source_of(entry).partition("/")
        if not scope_of(entry):
            return self._caches[kind].get(Key(namespace, name))
        found: Iterable[ConfigObject] = self._overrides[kind].of(Key(namespace, entry))
        return min(found, key=lambda obj: (obj.metadata.creation_timestamp, obj.metadata.name), default=None)

    def missing(self, namespace: str, spec: core_v1.PodSpec) -> str:
        """Name an object or a key without which a pod that reads the originals cannot start, or return ""."""
        for use in copied_uses(namespace, spec):
            found = self.find(namespace, use.source)
            if lack := unmet(use, values_of(found) if found else None):
                return f"{lack}."
        return ""

    def used_by(
        self, namespace: str, spec: core_v1.PodSpec, *, with_overrides: bool
    ) -> dict[str, ConfigObject | None]:
        """Return the object for each entry of a pod template.

        The value is None for a missing object that is optional. A required one then has no entry.
        """
        uses = copied_uses(namespace, spec)
        required = {use.source for use in uses if not use.is_optional}
        entries = {use.source for use in uses}
        for source in tuple(entries) if with_overrides else ():
            overrides = self._overrides[source.partition("/")[0]].of(Key(namespace, source))
            entries.update(map(override_entry, overrides))
        found = {entry: self.find(namespace, entry) for entry in sorted(entries)}
        return {entry: obj for entry, obj in found.items() if obj is not None or entry not in required}


def copied_uses(namespace: str, spec: core_v1.PodSpec) -> list[ConfigUse]:
    """Return the references that belong to a revision.

    The CA certificate must follow a rotation of the CA. A copy of the backup key could be sent to a node.
    """
    excluded = {f"ConfigMap/{ROOT_CA}"}
    if namespace == BACKUP_SECRET.namespace:
        excluded.add(f"Secret/{BACKUP_SECRET.name}")
    return [use for use in config_uses(spec) if use.source not in excluded and not scope_of(use.source)]


def unmet(use: ConfigUse, keys: Iterable[str] | None) -> str:
    """Return why an object with these keys does not satisfy a reference, or "". None means no object."""
    if use.is_optional:
        return ""
    name = use.source.replace("/", " ")
    if keys is None:
        return f"{name} does not exist"
    absent = set(use.keys).difference(keys)
    return f"{name} has no key {min(absent)}" if absent else ""


def override_entry(obj: ConfigObject) -> str:
    """Return the entry of an override, or "" unless the object names one source and one site or node."""
    annotations = obj.metadata.annotations
    name = annotations.get(OVERRIDES_ANNOTATION, "")
    if not name or "/" in name or key_of(obj) == BACKUP_SECRET:
        return ""
    scopes = [
        f"/{scope}/{annotations[key]}" for scope, key in SCOPE_ANNOTATIONS.items() if annotations.get(key)
    ]
    return f"{obj.kind}/{name}{scopes[0]}" if len(scopes) == 1 else ""


def overridden(obj: ConfigObject) -> Iterable[Key]:
    """Return the index values of an override, which are its entry and its source."""
    entry = override_entry(obj)
    return [Key(obj.metadata.namespace, each) for each in (entry, source_of(entry))] if entry else ()


def scopes_of(node: core_v1.Node | None) -> tuple[str, ...]:
    """Return the scopes that apply to a node, from the widest to the narrowest."""
    if node is None:
        return ("",)
    return "", f"/site/{node.metadata.labels.get(ZONE, '')}", f"/node/{node.metadata.name}"


def rotates_at_once(obj: ConfigObject) -> bool:
    """Return whether a change of an object applies to all revisions immediately."""
    return isinstance(obj, core_v1.Secret) and (
        obj.metadata.annotations.get(ROTATION_ANNOTATION) == "immediate"
        or obj.type == service_account_tokens.TYPE
    )


def values_of(obj: ConfigObject) -> dict[str, str | bytes]:
    """Return the keys of an object, with values that are only suitable for comparisons."""
    binary = obj.binary_data if isinstance(obj, core_v1.ConfigMap) else {}
    return {**obj.data, **{key: text.encode() for key, text in binary.items()}}
