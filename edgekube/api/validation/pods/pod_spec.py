"""Validation of PodSpecs, of pods and of templates."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import metadata, placement
from edgekube.api.validation.common.resources import pod_level, requirements
from edgekube.api.validation.devices.claims import pod_claims
from edgekube.api.validation.pods import container_fields as container_extras
from edgekube.api.validation.pods import pod_fields as pod_extras
from edgekube.api.validation.pods import security
from edgekube.api.validation.pods.container import container, ephemeral_container, init_container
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
    """Check a PodSpec."""
    known = volumes(spec, path, errors)
    _containers(spec, path, errors, known=known)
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
    pod_extras.extras(spec, path, errors)
    container_extras.targets(spec, path, errors)
    container_extras.env_files(spec, path, errors)
    container_extras.within_pod(spec, path, errors)
    for index, alias in enumerate(spec.get("hostAliases", ())):
        errors.each(
            f"{path}.hostAliases[{index}].ip", alias.get("ip", ""), names.ip_address(alias.get("ip", ""))
        )
    if "overhead" in spec:
        requirements({"limits": spec["overhead"]}, f"{path}.overhead", errors)
    if "resources" in spec:
        pod_level(spec, f"{path}.resources", errors)


def _containers(spec: JsonObject, path: str, errors: FieldErrors, *, known: frozenset[str]) -> None:
    if not spec.get("containers"):
        errors.required(f"{path}.containers")
    seen: set[str] = set()
    for field, check in _LISTS:
        for index, one in enumerate(spec.get(field, ())):
            here = f"{path}.{field}[{index}]"
            check(one, here, errors, volumes=known)
            name = one.get("name", "")
            if name and name in seen:
                errors.duplicate(f"{here}.name", name)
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
    for field, rule in (
        ("hostname", names.label),
        ("subdomain", names.label),
        ("nodeName", names.subdomain),
        ("serviceAccountName", names.subdomain),
        ("priorityClassName", names.subdomain),
        ("runtimeClassName", names.subdomain),
    ):
        if spec.get(field):
            errors.each(f"{path}.{field}", spec[field], rule(spec[field]))


def tolerations(given: list[JsonObject], path: str, errors: FieldErrors) -> None:
    """Check a list of Tolerations."""
    for index, toleration in enumerate(given):
        here = f"{path}[{index}]"
        key = toleration.get("key", "")
        operator = toleration.get("operator", "")
        if key:
            errors.each(f"{here}.key", key, names.qualified(key))
        elif operator != "Exists":
            errors.invalid(
                f"{here}.operator",
                operator,
                'operator must be Exists when `key` is empty, which means "match all values and all keys"',
            )
        if operator not in ("", "Equal", "Exists"):
            errors.unsupported(f"{here}.operator", operator, ("Equal", "Exists"))
        if operator == "Exists" and toleration.get("value"):
            errors.invalid(f"{here}.operator", toleration, "value must be empty when `operator` is 'Exists'")
        elif value := toleration.get("value"):
            errors.each(f"{here}.operator", value, names.label_value(value))
        effect = toleration.get("effect", "")
        if effect and effect not in _EFFECTS:
            errors.unsupported(f"{here}.effect", effect, _EFFECTS)
        if "tolerationSeconds" in toleration and effect != "NoExecute":
            errors.invalid(
                f"{here}.effect", effect, "effect must be 'NoExecute' when `tolerationSeconds` is set"
            )


def _host(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    if spec.get("shareProcessNamespace") and spec.get("hostPID"):
        errors.invalid(
            f"{path}.securityContext.shareProcessNamespace",
            spec["shareProcessNamespace"],
            "ShareProcessNamespace and HostPID cannot both be enabled",
        )
    for shared in ("hostNetwork", "hostPID", "hostIPC") if spec.get("hostUsers") is False else ():
        if spec.get(shared):
            errors.forbidden(f"{path}.{shared}", "when `hostUsers` is false")
    taken: set[str] = set()
    for index, one in enumerate(spec.get("containers", ())):
        for number, port in enumerate(one.get("ports", ())):
            here = f"{path}.containers[{index}].ports[{number}]"
            if not port.get("hostPort"):
                continue
            if spec.get("hostNetwork") and port["hostPort"] != port.get("containerPort"):
                errors.invalid(
                    f"{here}.containerPort",
                    port.get("containerPort", 0),
                    "must match `hostPort` when `hostNetwork` is true",
                )
            key = f"{port.get('protocol', '')}/{port.get('hostIP', '')}/{port['hostPort']}"
            if key in taken:
                errors.duplicate(f"{here}.hostPort", key)
            taken.add(key)
