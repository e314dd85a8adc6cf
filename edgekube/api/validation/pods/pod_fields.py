"""Validates less common PodSpec fields, such as scheduling gates, DNS settings and sysctls.

The rules follow pkg/apis/core/validation in Kubernetes.
"""

import re

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

MAX_NAMESERVERS = 3
MAX_SEARCH_PATHS = 32
SEARCHES_LENGTH = 2048
SYSCTL_LENGTH = 253
HOST_NAME_MAX = 64
MAX_PATH_BYTES = 4095
_PART = "[a-z0-9]([-_a-z0-9]*[a-z0-9])?"
_SYSCTL = rf"({_PART}[\./])*{_PART}"
_SYSCTL_NAME = re.compile(_SYSCTL, re.ASCII)
_SYSCTLS_OF_NAMESPACE = {
    "hostNetwork": ("net.",),
    "hostIPC": ("kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."),
}
_APPARMOR = ("Localhost", "RuntimeDefault", "Unconfined")
_POLICIES = ("Never", "PreemptLowerPriority")


def extras(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate less common PodSpec fields, such as scheduling gates, host aliases and sysctls.

    Args:
        path: The field path of the PodSpec, such as "spec.template.spec".
    """
    _gates(spec, path, errors)
    if "hostnameOverride" in spec:
        _hostname_override(spec, f"{path}.hostnameOverride", errors)
    for index, gate in enumerate(spec.get("readinessGates", ())):
        kind = gate.get("conditionType", "")
        errors.each(f"{path}.readinessGates[{index}].conditionType", kind, names.qualified(kind))
    for index, alias in enumerate(spec.get("hostAliases", ())):
        for number, host in enumerate(alias.get("hostnames", ())):
            errors.each(f"{path}.hostAliases[{index}].hostnames[{number}]", host, names.subdomain(host))
    _dns(spec.get("dnsConfig", {}), f"{path}.dnsConfig", errors)
    errors.one_of_if_present(spec, path, preemptionPolicy=_POLICIES)
    context = spec.get("securityContext", {})
    item_path = f"{path}.securityContext"
    _sysctls(spec, item_path, errors)
    apparmor(context, item_path, errors)
    if "seLinuxChangePolicy" in context:
        errors.one_of(context, "seLinuxChangePolicy", item_path, supported=("MountOption", "Recursive"))
    if "supplementalGroupsPolicy" in context:
        errors.one_of(context, "supplementalGroupsPolicy", item_path, supported=("Merge", "Strict"))


def apparmor(context: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the AppArmor profile in the security context of a pod or container.

    Args:
        context: A PodSecurityContext or the SecurityContext of a container.
        path: The field path of the security context, for error messages.
    """
    if "appArmorProfile" not in context:
        return
    profile = context["appArmorProfile"]
    item_path = f"{path}.appArmorProfile"
    errors.one_of(profile, "type", item_path, supported=_APPARMOR)
    name = profile.get("localhostProfile")
    if profile.get("type") == "Localhost":
        if not (name or "").strip():
            errors.required(f"{item_path}.localhostProfile", "must be set when AppArmor type is Localhost")
        elif name != name.strip():
            errors.invalid(f"{item_path}.localhostProfile", name, "must not be padded with whitespace")
        errors.at_most_bytes(profile, item_path, localhostProfile=MAX_PATH_BYTES)
    elif name is not None:
        errors.invalid(
            f"{item_path}.localhostProfile", name, "can only be set when AppArmor type is Localhost"
        )


def _hostname_override(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    for other in filter(spec.get, ("setHostnameAsFQDN", "hostNetwork")):
        errors.forbidden(path, f"may not be specified when {other} is true")
    name = spec["hostnameOverride"]
    if len(name) > HOST_NAME_MAX:
        errors.too_long(path, HOST_NAME_MAX)
    errors.each(path, name, names.subdomain(name))


def _gates(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    seen: set[str] = set()
    for index, gate in enumerate(spec.get("schedulingGates", ())):
        name = gate.get("name", "")
        item_path = f"{path}.schedulingGates[{index}]"
        errors.each(item_path, name, names.qualified(name))
        errors.not_repeated(item_path, name, seen=seen)


def _dns(config: JsonObject, path: str, errors: FieldErrors) -> None:
    if len(config.get("nameservers", ())) > MAX_NAMESERVERS:
        errors.invalid(
            f"{path}.nameservers",
            config["nameservers"],
            f"must not have more than {MAX_NAMESERVERS} nameservers",
        )
    searches = config.get("searches", ())
    if len(searches) > MAX_SEARCH_PATHS:
        errors.invalid(
            f"{path}.searches", searches, f"must not have more than {MAX_SEARCH_PATHS} search paths"
        )
    if len(" ".join(searches)) > SEARCHES_LENGTH:
        errors.invalid(
            f"{path}.searches",
            searches,
            f"must not have more than {SEARCHES_LENGTH} characters (including spaces) in the search list",
        )
    for index, search in enumerate(searches):
        errors.each(f"{path}.searches[{index}]", search, names.search_domain(search))
    for index, option in enumerate(config.get("options", ())):
        if not option.get("name"):
            errors.required(f"{path}.options[{index}]", "must not be empty")


def _sysctls(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    for index, setting in enumerate(spec.get("securityContext", {}).get("sysctls", ())):
        name = setting.get("name", "")
        for field, prefixes in _SYSCTLS_OF_NAMESPACE.items():
            if spec.get(field) and name.replace("/", ".").startswith(prefixes):
                errors.invalid(
                    f"{path}.sysctls[{index}].name", name, f"may not be specified when '{field}' is true"
                )
        if name and (len(name) > SYSCTL_LENGTH or not _SYSCTL_NAME.fullmatch(name)):
            errors.invalid(
                f"{path}.sysctls[{index}].name",
                name,
                f"must have at most {SYSCTL_LENGTH} characters and match regex ^{_SYSCTL}$",
            )
