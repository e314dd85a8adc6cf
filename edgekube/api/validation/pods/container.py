"""Validates containers, init containers and ephemeral containers."""

from collections.abc import Callable

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.resources import requirements
from edgekube.api.validation.networking.service import PROTOCOLS
from edgekube.api.validation.pods import security
from edgekube.api.validation.pods.container_fields import extras
from edgekube.api.validation.pods.references import field_reference, resource_reference
from edgekube.api.validation.pods.volumes import relative_path
from edgekube.lib.json_types import JsonObject

_PULL_POLICIES = ("Always", "IfNotPresent", "Never")
_SOURCES = ("configMapKeyRef", "fieldRef", "fileKeyRef", "resourceFieldRef", "secretKeyRef")
_ONE_SOURCE = (
    "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
)
_NOT_EPHEMERAL = ("ports", "livenessProbe", "readinessProbe", "startupProbe", "lifecycle")
_PROBES = ("livenessProbe", "readinessProbe", "startupProbe")
_PROBE_HANDLERS = ("exec", "httpGet", "tcpSocket", "grpc")
_HOOK_HANDLERS = ("exec", "httpGet", "tcpSocket", "sleep")
_NUMBERS = ("initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold")


def container(tree: JsonObject, path: str, errors: FieldErrors, *, volumes: frozenset[str]) -> None:
    """Validate one container.

    Args:
        path: The field path of the container, such as "spec.containers[0]".
        volumes: The names of the pod's volumes.
    """
    errors.present_and_well_formed(tree, path, name=names.label)
    errors.check_present(tree, "image", path)
    errors.one_of(tree, "imagePullPolicy", path, supported=_PULL_POLICIES)
    errors.one_of(tree, "terminationMessagePolicy", path, supported=("FallbackToLogsOnError", "File"))
    ports(tree.get("ports", ()), f"{path}.ports", errors)
    _environment(tree, path, errors)
    probes(tree, path, errors)
    requirements(tree.get("resources", {}), f"{path}.resources", errors)
    _mounts(tree.get("volumeMounts", ()), f"{path}.volumeMounts", errors, volumes=volumes)
    security.container(tree, f"{path}.securityContext", errors)
    extras(tree, path, errors, volumes=volumes)


def init_container(tree: JsonObject, path: str, errors: FieldErrors, *, volumes: frozenset[str]) -> None:
    """Validate one init container.

    Only a sidecar, which has restartPolicy Always, may have probes and lifecycle hooks.

    Args:
        path: The field path of the container, such as "spec.initContainers[0]".
        volumes: The names of the pod's volumes.
    """
    container(tree, path, errors, volumes=volumes)
    if tree.get("restartPolicy") != "Always":
        for name in ("livenessProbe", "readinessProbe", "startupProbe", "lifecycle"):
            if name in tree:
                errors.forbidden(
                    f"{path}.{name}", "may not be set for init containers without restartPolicy=Always"
                )


def ephemeral_container(tree: JsonObject, path: str, errors: FieldErrors, *, volumes: frozenset[str]) -> None:
    """Validate one ephemeral container, which may not have ports, probes or resources.

    Args:
        path: The field path of the container, such as "spec.ephemeralContainers[0]".
        volumes: The names of the pod's volumes.
    """
    container(tree, path, errors, volumes=volumes)
    for name in (*_NOT_EPHEMERAL, "resources", "resizePolicy", "restartPolicy", "restartPolicyRules"):
        if tree.get(name) or (name in tree and name != "resources"):
            errors.forbidden(f"{path}.{name}", "cannot be set for an Ephemeral Container")


def ports(container_ports: list[JsonObject], path: str, errors: FieldErrors) -> None:
    """Validate the names, numbers and protocols of a container's ports.

    Args:
        path: The field path of the list of ports in error messages.
    """
    seen: set[str] = set()
    for index, port in enumerate(container_ports):
        item_path = f"{path}[{index}]"
        name = port.get("name", "")
        if name:
            errors.each(f"{item_path}.name", name, names.port_name(name))
            errors.not_repeated(f"{item_path}.name", name, seen=seen)
        errors.present_and_well_formed(port, item_path, containerPort=names.port_number)
        errors.well_formed(port, item_path, hostPort=names.port_number)
        errors.one_of(port, "protocol", item_path, supported=PROTOCOLS)


def _environment(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    for index, variable in enumerate(tree.get("env", ())):
        item_path = f"{path}.env[{index}]"
        errors.present_and_well_formed(variable, item_path, name=names.variable)
        if "valueFrom" in variable:
            _value_from(variable, f"{item_path}.valueFrom", errors)
    for index, source in enumerate(tree.get("envFrom", ())):
        item_path = f"{path}.envFrom[{index}]"
        found = [name for name in ("configMapRef", "secretRef") if name in source]
        if not found:
            errors.invalid(item_path, "", "must specify one of: `configMapRef` or `secretRef`")
        elif len(found) > 1:
            errors.invalid(item_path, "", "may not have more than one field specified at a time")
        for name in found:
            if errors.check_present(source[name], "name", f"{item_path}.{name}"):
                text = source[name]["name"]
                errors.each(f"{item_path}.{name}.name", text, names.as_prefix(names.subdomain, text))


def _value_from(variable: JsonObject, path: str, errors: FieldErrors) -> None:
    source = variable["valueFrom"]
    found = [name for name in _SOURCES if name in source]
    if not found:
        errors.invalid(path, "", _ONE_SOURCE)
    elif variable.get("value"):
        errors.invalid(path, "", "may not be specified when `value` is not empty")
    elif len(found) > 1:
        errors.invalid(path, "", "may not have more than one field specified at a time")
    for name in found:
        _CHECKS[name](source[name], f"{path}.{name}", errors)


def _key_reference(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.present_and_well_formed(tree, path, name=names.subdomain, key=names.config_key)


def _file_reference(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.present_and_well_formed(tree, path, volumeName=names.label, key=names.variable)
    if errors.check_present(tree, "path", path) and ".." in tree["path"].split("/"):
        errors.invalid(f"{path}.path", tree["path"], "must not contain '..'")


_CHECKS: dict[str, Callable[[JsonObject, str, FieldErrors], None]] = {
    "configMapKeyRef": _key_reference,
    "secretKeyRef": _key_reference,
    "fileKeyRef": _file_reference,
    "fieldRef": lambda tree, path, errors: field_reference(tree, path, errors, in_volume=False),
    "resourceFieldRef": resource_reference,
}


def _mounts(mounts: list[JsonObject], path: str, errors: FieldErrors, *, volumes: frozenset[str]) -> None:
    seen: set[str] = set()
    for index, mount in enumerate(mounts):
        item_path = f"{path}[{index}]"
        if errors.check_present(mount, "name", item_path) and mount["name"] not in volumes:
            errors.not_found(f"{item_path}.name", mount["name"])
        if errors.check_present(mount, "mountPath", item_path):
            if mount["mountPath"] in seen:
                errors.invalid(f"{item_path}.mountPath", mount["mountPath"], "must be unique")
            seen.add(mount["mountPath"])
        for field in ("subPath", "subPathExpr"):
            if mount.get(field):
                relative_path(mount[field], f"{item_path}.{field}", errors)
        if mount.get("subPath") and mount.get("subPathExpr"):
            errors.invalid(
                f"{item_path}.subPathExpr",
                mount["subPathExpr"],
                "subPathExpr and subPath are mutually exclusive",
            )


def probes(container: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the probes and lifecycle hooks of a container.

    Args:
        path: The field path of the container, such as "spec.containers[0]".
    """
    for name in _PROBES:
        if name in container:
            _probe(name, container[name], f"{path}.{name}", errors=errors)
    for name in ("postStart", "preStop"):
        if name in container.get("lifecycle", {}):
            handler(container["lifecycle"][name], _HOOK_HANDLERS, f"{path}.lifecycle.{name}", errors=errors)


def handler(tree: JsonObject, known: tuple[str, ...], path: str, *, errors: FieldErrors) -> None:
    """Check that a probe or lifecycle hook has exactly one handler, and validate that handler.

    Args:
        tree: The probe or hook.
        known: The allowed handler fields, such as "exec" and "httpGet".
    """
    found = [name for name in known if name in tree]
    if not found:
        errors.required(path, "must specify a handler type")
    for extra in found[1:]:
        errors.forbidden(f"{path}.{extra}", "may not specify more than 1 handler type")
    for name in found[:1]:
        _action(name, tree[name], f"{path}.{name}", errors=errors)


def _probe(name: str, probe: JsonObject, path: str, *, errors: FieldErrors) -> None:
    handler(probe, _PROBE_HANDLERS, path, errors=errors)
    for number in _NUMBERS:
        errors.at_least(probe, number, path)
    if name != "readinessProbe" and probe.get("successThreshold", 1) != 1:
        errors.invalid(f"{path}.successThreshold", probe["successThreshold"], "must be 1")
    grace = probe.get("terminationGracePeriodSeconds")
    if grace is not None and name == "readinessProbe":
        errors.invalid(f"{path}.terminationGracePeriodSeconds", grace, "must not be set for readinessProbes")
    elif grace is not None:
        errors.at_least(probe, "terminationGracePeriodSeconds", path, least=1)


def _action(name: str, action: JsonObject, path: str, *, errors: FieldErrors) -> None:
    if name == "exec":
        errors.check_present(action, "command", path)
        return
    if name == "sleep":
        errors.at_least(action, "seconds", path)
        return
    port = action.get("port", 0)
    errors.each(f"{path}.port", port, names.port(port))
    if name == "httpGet":
        errors.check_present(action, "path", path)
        errors.one_of(action, "scheme", path, supported=("HTTP", "HTTPS"))
        for header in action.get("httpHeaders", ()):
            name = header.get("name", "")
            errors.each(f"{path}.httpHeaders", name, names.header(name))
