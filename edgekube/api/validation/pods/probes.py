"""Validates probes and lifecycle hooks."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

_PROBES = ("livenessProbe", "readinessProbe", "startupProbe")
_PROBE_HANDLERS = ("exec", "httpGet", "tcpSocket", "grpc")
_HOOK_HANDLERS = ("exec", "httpGet", "tcpSocket", "sleep")
_NUMBERS = ("initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold")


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
