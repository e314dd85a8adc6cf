"""Generate the modules in `edgekube/api/types/`, with one Struct per Kubernetes type.

The generated classes are frozen msgspec Structs that follow these rules:

- Attribute names use snake_case, and JSON names are the same as in Kubernetes.
- A missing optional string is "", a missing list is (), and other missing values are None.
- The `metadata`, `spec` and `status` of a kind are always present.
"""

import keyword
import re
from typing import Any

OPTIONS = "frozen=True, kw_only=True, omit_defaults=True, gc=False"
"""The options of every Struct.

Objects contain no reference cycles, so the garbage collector can skip them.
"""
GROUPS = {
    "io.k8s.apimachinery.pkg.apis.meta.v1": "meta_v1",
    "io.k8s.api.core.v1": "core_v1",
    "io.k8s.api.apps.v1": "apps_v1",
    "io.k8s.api.batch.v1": "batch_v1",
    "io.k8s.api.autoscaling.v1": "autoscaling_v1",
    "io.k8s.api.autoscaling.v2": "autoscaling_v2",
    "io.k8s.api.policy.v1": "policy_v1",
    "io.k8s.api.networking.v1": "networking_v1",
    "io.k8s.api.discovery.v1": "discovery_v1",
    "io.k8s.api.events.v1": "events_v1",
    "io.k8s.api.coordination.v1": "coordination_v1",
    "io.k8s.api.rbac.v1": "rbac_v1",
    "io.k8s.api.authentication.v1": "authentication_v1",
    "io.k8s.api.authorization.v1": "authorization_v1",
    "io.k8s.api.certificates.v1": "certificates_v1",
    "io.k8s.api.storage.v1": "storage_v1",
    "io.k8s.api.storagemigration.v1": "storagemigration_v1",
    "io.k8s.api.scheduling.v1": "scheduling_v1",
    "io.k8s.api.node.v1": "node_v1",
    "io.k8s.api.resource.v1": "resource_v1",
}
SKIP_LISTS = re.compile(r"List$")
# Optional strings in which "" and absent mean different things.
NULLABLE = {
    "storageClassName",
    "ingressClassName",
    "loadBalancerClass",
    "runtimeClassName",
    "volumeAttributesClassName",
}
IMMUTABLE_POINTERS = {
    ("AzureDiskVolumeSource", "fsType"),
    ("LocalVolumeSource", "fsType"),
    ("TypedLocalObjectReference", "apiGroup"),
    ("TypedObjectReference", "apiGroup"),
}
"""String fields of volumes and claims in which "" must be preserved.

Omitting it in an update would change an immutable spec.
"""
REQUIRED = {
    ("ReplicaSetSpec", "template"),
    ("PodTemplateSpec", "spec"),
    ("ReplicationControllerSpec", "template"),
}
LEFT_OUT = {("ObjectMeta", "managedFields")}
"""Fields that the Structs omit. managedFields is most of an object's size, no edgekube component reads it,
and servers keep it when an update omits it.
"""
UNUSED = {
    "APIGroup",
    "APIResource",
    "APIVersions",
    "GroupVersionForDiscovery",
    "ManagedFieldsEntry",
    "ServerAddressByClientCIDR",
    "WatchEvent",
}
"""Types that edgekube handles only as JSON, and that therefore get no Struct."""
SCALARS = {"string": "str", "integer": "int", "boolean": "bool", "number": "float"}
SPECIAL = {
    "io.k8s.apimachinery.pkg.api.resource.Quantity": "str",
    "io.k8s.apimachinery.pkg.util.intstr.IntOrString": "int | str",
    "io.k8s.apimachinery.pkg.apis.meta.v1.Time": "str",
    "io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime": "str",
    "io.k8s.apimachinery.pkg.apis.meta.v1.FieldsV1": "dict[str, Any]",
    "io.k8s.apimachinery.pkg.runtime.RawExtension": "dict[str, Any]",
    "io.k8s.apimachinery.pkg.apis.meta.v1.Patch": "dict[str, Any]",
}


def snake(name: str) -> str:
    name = name.lstrip("$")
    name = re.sub(r"([a-z0-9])([A-Z])", r"\1_\2", name)
    name = re.sub(r"([A-Z]+)([A-Z][a-z]{2,})", r"\1_\2", name).lower()
    # A field with the name of a type would shadow that type in the annotations of its class.
    return name + "_" if keyword.iskeyword(name) or name in {"bool", "int"} else name


class Writer:
    def __init__(self, defs: dict[str, Any]) -> None:
        self.defs = defs

    def type_of(self, prop: dict[str, Any], imports: set[str], current_package: str) -> str:
        if ref := prop.get("$ref"):
            return self.ref(ref.rsplit("/", 1)[1], imports, current_package)
        kinds = prop.get("type", "object")
        kind = next(k for k in ([kinds] if isinstance(kinds, str) else kinds) if k != "null")
        if kind == "array":
            return f"tuple[{self.type_of(prop['items'], imports, current_package)}, ...]"
        if kind == "object":
            extra = prop.get("additionalProperties")
            return (
                f"dict[str, {self.type_of(extra, imports, current_package)}]" if extra else "dict[str, Any]"
            )
        return SCALARS[kind]

    def ref(self, name: str, imports: set[str], current_package: str) -> str:
        if name in SPECIAL:
            return SPECIAL[name]
        package, cls = name.rsplit(".", 1)
        if package not in GROUPS:
            return "dict[str, Any]"
        if package == current_package:
            return cls
        imports.add(GROUPS[package])
        return f"{GROUPS[package]}.{cls}"

    def has_required(self, prop: dict[str, Any]) -> bool:
        ref = prop.get("$ref", "").rsplit("/", 1)[-1]
        definition = self.defs.get(ref, {})
        return bool(definition.get("required")) or any(
            (ref.rsplit(".", 1)[-1], p) in REQUIRED for p in definition.get("properties", {})
        )

    def field(
        self,
        cls: str,
        name: str,
        prop: dict[str, Any],
        definition: dict[str, Any],
        imports: set[str],
        current_package: str,
    ) -> str:
        gvk = definition.get("x-kubernetes-group-version-kind")
        typ = self.type_of(prop, imports, current_package)
        attr = snake(name)
        args = [] if attr == name else [f'name="{name}"']
        needed = name in definition.get("required", ()) or (cls, name) in REQUIRED
        if gvk and name in ("apiVersion", "kind"):
            value = (
                gvk[0]["kind"]
                if name == "kind"
                else "/".join(filter(None, (gvk[0]["group"], gvk[0]["version"])))
            )
            args.insert(0, f'default_factory=lambda: "{value}"')
        elif gvk and name in ("metadata", "spec", "status") and "$ref" in prop:
            if not (self.has_required(prop) and name == "spec"):
                args.insert(0, f"default={typ}()" if not self.has_required(prop) else "default=None")
                if self.has_required(prop):
                    typ += " | None"
        elif typ.startswith("tuple"):
            args.insert(0, "default=()")
        elif typ.startswith("dict"):
            args.insert(0, "default_factory=dict") if not needed else None
        elif not needed and typ == "str" and name not in NULLABLE and (cls, name) not in IMMUTABLE_POINTERS:
            args.insert(0, 'default=""')
        elif not needed:
            typ += " | None"
            args.insert(0, "default=None")
        if len(args) == 1 and args[0].startswith("default="):
            return f"    {attr}: {typ} = {args[0].removeprefix('default=')}"
        return f"    {attr}: {typ}" + (f" = msgspec.field({', '.join(args)})" if args else "")

    def order(self, names: list[str]) -> list[str]:
        """Sort the types so that those used as default values are defined first."""
        done: list[str] = []
        seen: set[str] = set()

        def visit(name: str) -> None:
            if name in seen:
                return
            seen.add(name)
            for prop in ("metadata", "spec", "status"):
                ref = self.defs[name].get("properties", {}).get(prop, {}).get("$ref", "").rsplit("/", 1)[-1]
                if ref in names:
                    visit(ref)
            done.append(name)

        for name in names:
            visit(name)
        return done

    def module(self, package: str) -> str:
        names = sorted(
            n
            for n in self.defs
            if n.rsplit(".", 1)[0] == package
            and n not in SPECIAL
            and n.rsplit(".", 1)[1] not in UNUSED
            and not SKIP_LISTS.search(n)
            and "properties" in self.defs[n]
        )
        imports: set[str] = set()
        body: list[str] = []
        for name in self.order(names):
            cls = name.rsplit(".", 1)[1]
            definition = self.defs[name]
            body.append(f"\n\nclass {cls}(msgspec.Struct, {OPTIONS}):")
            first = definition.get("description", cls).split("\n")[0].replace("\\", "\\\\").replace('"', "'")
            sentence = first.split(". ")[0].rstrip(".")
            body.append(f'    """{sentence}."""\n')
            body += [
                self.field(cls, prop, definition["properties"][prop], definition, imports, package)
                for prop in sorted(definition["properties"])
                if (cls, prop) not in LEFT_OUT
            ]
        text = "\n".join(body)
        anyimport = "from typing import Any\n\n" if re.search(r"\bAny\b", text) else ""
        local = "".join(f"from edgekube.api.types import {m}\n" for m in sorted(imports))
        head = (
            f'"""Generated by `make generate` from the Kubernetes v1.37 definitions: {package}."""\n\n'
            "from __future__ import annotations\n\n"
        )
        return head + anyimport + "import msgspec\n\n" + local + text + "\n"


def generate(definitions: dict[str, Any]) -> dict[str, bytes]:
    """Return the source of each generated module, keyed by path."""
    writer = Writer(definitions)
    return {
        f"edgekube/api/types/{stem}.py": writer.module(package).encode() for package, stem in GROUPS.items()
    }
