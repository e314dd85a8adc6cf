"""Validates less common PodSpec fields, such as scheduling gates, DNS settings and sysctls.

The rules follow pkg/apis/core/validation in Kubernetes.
"""

import re
from collections.abc import Mapping

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

MAX_NAMESERVERS = 3
MAX_SEARCH_PATHS = 32
SEARCHES_LENGTH = 2048
SYSCTL_LENGTH = 253
HOST_NAME_MAX = 64
_PART = "[a-z0-9]([-_a-z0-9]*[a-z0-9])?"
_SYSCTL = rf"({_PART}[\./])*{_PART}"
_SYSCTL_NAME = re.compile(_SYSCTL, re.ASCII)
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
    if spec.get("preemptionPolicy"):
        errors.one_of(spec, "preemptionPolicy", path, supported=_POLICIES)
    if "os" in spec:
        errors.one_of(spec["os"], "name", f"{path}.os", supported=("linux", "windows"))
    context = spec.get("securityContext", {})
    item_path = f"{path}.securityContext"
    _sysctls(context, item_path, errors)
    apparmor(context, item_path, errors)
    if "seLinuxChangePolicy" in context:
        errors.one_of(context, "seLinuxChangePolicy", item_path, supported=("MountOption", "Recursive"))
    if context.get("supplementalGroupsPolicy"):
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
        if name in seen:
            errors.duplicate(item_path, name)
        seen.add(name)
    if seen and spec.get("nodeName"):
        errors.forbidden(f"{path}.nodeName", "cannot be set until all schedulingGates have been cleared")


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
        # A trailing dot and a single dot are allowed. So are underscores, because some services use them.
        name = search.removesuffix(".").replace("_", "a")
        if search != ".":
            errors.each(f"{path}.searches[{index}]", search, names.subdomain(name))
    for index, option in enumerate(config.get("options", ())):
        if not option.get("name"):
            errors.required(f"{path}.options[{index}]", "must not be empty")


def _sysctls(context: JsonObject, path: str, errors: FieldErrors) -> None:
    for index, setting in enumerate(context.get("sysctls", ())):
        name = setting.get("name", "")
        if name and (len(name) > SYSCTL_LENGTH or not _SYSCTL_NAME.fullmatch(name)):
            errors.invalid(
                f"{path}.sysctls[{index}].name",
                name,
                f"must have at most {SYSCTL_LENGTH} characters and match regex ^{_SYSCTL}$",
            )


APPARMOR = "container.apparmor.security.beta.kubernetes.io/"
"""The prefix of the legacy annotations that set a container's AppArmor profile."""


def apparmor_annotations(
    annotations: Mapping[str, str], spec: JsonObject, path: str, *, errors: FieldErrors
) -> None:
    """Validate the legacy AppArmor annotations, which predate the appArmorProfile field.

    Args:
        spec: The PodSpec, which must contain the containers that the annotations name.
        path: The field path of the annotations, for error messages.
    """
    for key, profile in annotations.items():
        if not key.startswith(APPARMOR):
            continue
        item_path = f"{path}[{key}]"
        name = key.removeprefix(APPARMOR)
        lists = (spec.get(field, ()) for field in ("initContainers", "containers", "ephemeralContainers"))
        if all(name != container.get("name") for containers in lists for container in containers):
            errors.invalid(item_path, name, "container not found")
        if profile not in {"", "runtime/default", "unconfined"} and not profile.startswith("localhost/"):
            errors.invalid(item_path, profile, f'invalid AppArmor profile name: "{profile}"')
