"""Validates the PodSpec of a Pod or a pod template."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import metadata, placement
from edgekube.api.validation.common.resources import pod_level, requirements
from edgekube.api.validation.devices.claims import pod_claims
from edgekube.api.validation.pods import container_fields, pod_fields, security
from edgekube.api.validation.pods.container import container, ephemeral_container, init_container
from edgekube.api.validation.pods.operating_system import operating_system
from edgekube.api.validation.pods.volumes import volumes
from edgekube.lib.json_types import JsonObject

_DNS_POLICIES = ("ClusterFirst", "ClusterFirstWithHostNet", "Default", "None")
_RESTART_POLICIES = ("Always", "Never", "OnFailure")
_EFFECTS = ("NoSchedule", "PreferNoSchedule", "NoExecute")
_LISTS = (
    ("containers", container),
    ("initContainers", init_container),
    ("ephemeralContainers", ephemeral_container),
)


def pod_spec(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate a PodSpec, including its containers and volumes.

    Args:
        path: The field path of the PodSpec, such as "spec.template.spec".
    """
    volume_names = volumes(spec, path, errors)
    _containers(spec, path, errors, volume_names=volume_names)
    errors.one_of(spec, "restartPolicy", path, supported=_RESTART_POLICIES)
    _dns(spec, path, errors)
    pod_claims(spec, path, errors)
    deadline = spec.get("activeDeadlineSeconds")
    if deadline is not None and not 1 <= deadline < 2**31:
        errors.invalid(
            f"{path}.activeDeadlineSeconds", deadline, "must be between 1 and 2147483647, inclusive"
        )
    _names(spec, path, errors)
    metadata.labels(spec.get("nodeSelector", {}), f"{path}.nodeSelector", errors)
    tolerations(spec.get("tolerations", ()), f"{path}.tolerations", errors)
    placement.placement(spec, path, errors)
    security.pod(spec.get("securityContext", {}), f"{path}.securityContext", errors)
    _host(spec, path, errors)
    pod_fields.extras(spec, path, errors)
    operating_system(spec, path, errors)
    container_fields.targets(spec, path, errors)
    container_fields.env_files(spec, path, errors)
    container_fields.within_pod(spec, path, errors)
    for index, alias in enumerate(spec.get("hostAliases", ())):
        errors.each(
            f"{path}.hostAliases[{index}].ip", alias.get("ip", ""), names.ip_address(alias.get("ip", ""))
        )
    if "overhead" in spec:
        requirements({"limits": spec["overhead"]}, f"{path}.overhead", errors)
    if "resources" in spec:
        pod_level(spec, f"{path}.resources", errors)


def _containers(spec: JsonObject, path: str, errors: FieldErrors, *, volume_names: frozenset[str]) -> None:
    errors.check_present(spec, "containers", path)
    seen: set[str] = set()
    for field, check in _LISTS:
        for index, entry in enumerate(spec.get(field, ())):
            item_path = f"{path}.{field}[{index}]"
            check(entry, item_path, errors, volumes=volume_names)
            name = entry.get("name", "")
            if name and name in seen:
                errors.duplicate(f"{item_path}.name", name)
            seen.add(name)


def _dns(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.one_of(spec, "dnsPolicy", path, supported=_DNS_POLICIES)
    config = spec.get("dnsConfig")
    if spec.get("dnsPolicy") == "None":
        if config is None:
            errors.required(f"{path}.dnsConfig", "must provide `dnsConfig` when `dnsPolicy` is None")
        elif not config.get("nameservers"):
            errors.required(
                f"{path}.dnsConfig.nameservers",
                "must provide at least one DNS nameserver when `dnsPolicy` is None",
            )
    for index, server in enumerate((config or {}).get("nameservers", ())):
        errors.each(f"{path}.dnsConfig.nameservers[{index}]", server, names.ip_address(server))


def _names(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.well_formed_if_present(
        spec,
        path,
        hostname=names.label,
        subdomain=names.label,
        nodeName=names.subdomain,
        serviceAccountName=names.subdomain,
        priorityClassName=names.subdomain,
        runtimeClassName=names.subdomain,
    )


def tolerations(entries: list[JsonObject], path: str, errors: FieldErrors) -> None:
    """Validate a list of Tolerations.

    Args:
        path: The field path of the list, such as "spec.tolerations".
    """
    for index, toleration in enumerate(entries):
        item_path = f"{path}[{index}]"
        key = toleration.get("key", "")
        operator = toleration.get("operator", "")
        if key:
            errors.each(f"{item_path}.key", key, names.qualified(key))
        elif operator != "Exists":
            errors.invalid(
                f"{item_path}.operator",
                operator,
                'operator must be Exists when `key` is empty, which means "match all values and all keys"',
            )
        if operator not in ("", "Equal", "Exists"):
            errors.unsupported(f"{item_path}.operator", operator, ("Equal", "Exists"))
        if operator == "Exists" and toleration.get("value"):
            errors.invalid(
                f"{item_path}.operator", toleration, "value must be empty when `operator` is 'Exists'"
            )
        elif value := toleration.get("value"):
            errors.each(f"{item_path}.operator", value, names.label_value(value))
        effect = toleration.get("effect", "")
        if effect and effect not in _EFFECTS:
            errors.unsupported(f"{item_path}.effect", effect, _EFFECTS)
        if "tolerationSeconds" in toleration and effect != "NoExecute":
            errors.invalid(
                f"{item_path}.effect", effect, "effect must be 'NoExecute' when `tolerationSeconds` is set"
            )


def _host(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the use of host namespaces and host ports."""
    if spec.get("shareProcessNamespace") and spec.get("hostPID"):
        errors.invalid(
            f"{path}.securityContext.shareProcessNamespace",
            spec["shareProcessNamespace"],
            "ShareProcessNamespace and HostPID cannot both be enabled",
        )
    for shared in ("hostNetwork", "hostPID", "hostIPC") if spec.get("hostUsers") is False else ():
        if spec.get(shared):
            errors.forbidden(f"{path}.{shared}", "when `hostUsers` is false")
    # Init containers run one after another, so only the ports within each of them can conflict.
    for index, entry in enumerate(spec.get("initContainers", ())):
        keys = [_host_port_key(port) for port in entry.get("ports", ()) if port.get("hostPort")]
        errors.unique(f"{path}.initContainers[{index}].ports", keys)
    _host_ports(spec, path, errors)


def _host_port_key(port: JsonObject) -> str:
    return f"{port.get('protocol', '')}/{port.get('hostIP', '')}/{port['hostPort']}"


def _host_ports(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    used_ports: set[str] = set()
    for index, entry in enumerate(spec.get("containers", ())):
        for number, port in enumerate(entry.get("ports", ())):
            item_path = f"{path}.containers[{index}].ports[{number}]"
            if not port.get("hostPort"):
                continue
            if spec.get("hostNetwork") and port["hostPort"] != port.get("containerPort"):
                errors.invalid(
                    f"{item_path}.containerPort",
                    port.get("containerPort", 0),
                    "must match `hostPort` when `hostNetwork` is true",
                )
            key = _host_port_key(port)
            errors.not_repeated(f"{item_path}.hostPort", key, seen=used_ports)
