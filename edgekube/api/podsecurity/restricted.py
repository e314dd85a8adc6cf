"""Implements the checks of the restricted Pod Security level, which requires hardened pods.

Each check returns a Violation, or None if the pod passes.
"""

from edgekube.api.podsecurity import baseline
from edgekube.api.podsecurity.baseline import disallowed_capabilities
from edgekube.api.podsecurity.checks import Pod, Violation, containers, names_of_setters, pluralize, quoted

VOLUMES = frozenset(
    {
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    }
)
ADDED = frozenset({"NET_BIND_SERVICE"})
WINDOWS_SINCE = 25
"""Starting with this minor version, Windows pods are exempt from the checks of Linux-only fields."""


def _is_exempt(pod: Pod) -> bool:
    return pod.windows and pod.minor >= WINDOWS_SINCE


def escalation(pod: Pod) -> Violation | None:
    """Check that every container sets allowPrivilegeEscalation to false."""
    bad = [] if _is_exempt(pod) else pod.named(lambda s: s.get("allowPrivilegeEscalation") is not False)
    if not bad:
        return None
    detail = f"{containers(bad)} must set securityContext.allowPrivilegeEscalation=false"
    return Violation("allowPrivilegeEscalation != false", detail)


def capabilities(pod: Pod) -> Violation | None:
    """Check that every container drops all capabilities and adds at most NET_BIND_SERVICE."""
    if _is_exempt(pod):
        return None
    not_dropping = pod.named(lambda s: "ALL" not in ((s.get("capabilities") or {}).get("drop") or ()))
    names, added = disallowed_capabilities(pod, ADDED)
    found = (
        [f'{containers(not_dropping)} must set securityContext.capabilities.drop=["ALL"]']
        if not_dropping
        else []
    )
    if names:
        found.append(
            f"{containers(names)} must not include {quoted(added)} in securityContext.capabilities.add"
        )
    return Violation("unrestricted capabilities", "; ".join(found)) if found else None


def volumes(pod: Pod) -> Violation | None:
    """Check that the pod uses only volume types that give no access to the node."""
    names = []
    types = set()
    for volume in pod.spec.get("volumes") or ():
        kinds = volume.keys() - {"name"}
        if kinds and not kinds <= VOLUMES:
            names.append(volume["name"])
            types |= kinds - VOLUMES
    if not names:
        return None
    verb = "uses" if len(names) == 1 else "use"
    detail = f"{verb} restricted volume {pluralize('type', list(types))} {quoted(sorted(types))}"
    return Violation("restricted volume types", f"{pluralize('volume', names)} {quoted(names)} {detail}")


def run_as_non_root(pod: Pod) -> Violation | None:
    """Check that runAsNonRoot is true for every container, either directly or through the pod."""
    pod_value = pod.security.get("runAsNonRoot")
    denied = pod.named(lambda s: s.get("runAsNonRoot") is False)
    unset = [] if pod_value else pod.named(lambda s: s.get("runAsNonRoot") is None)
    if pod_value is False or denied:
        detail = (
            f"{names_of_setters(pod_value is False, denied)} must not set securityContext.runAsNonRoot=false"
        )
    elif unset:
        detail = f"pod or {containers(unset)} must set securityContext.runAsNonRoot=true"
    else:
        return None
    return Violation("runAsNonRoot != true", detail)


def run_as_user(pod: Pod) -> Violation | None:
    """Check that neither the pod nor a container sets runAsUser to 0."""
    bad = pod.named(lambda s: s.get("runAsUser") == 0)
    pod_sets = pod.security.get("runAsUser") == 0
    if not (bad or pod_sets):
        return None
    return Violation("runAsUser=0", f"{names_of_setters(pod_sets, bad)} must not set runAsUser=0")


def seccomp(pod: Pod) -> Violation | None:
    """Check that every container has a seccomp profile, either directly or through the pod."""
    if _is_exempt(pod):
        return None
    if violation := baseline.seccomp(pod):
        return violation
    pod_value = (pod.security.get("seccompProfile") or {}).get("type")
    container_types = [(c["name"], (s.get("seccompProfile") or {}).get("type")) for c, s in pod.containers()]
    unset = [] if pod_value else [name for name, kind in container_types if not kind]
    if not unset:
        return None
    profiles = '"RuntimeDefault" or "Localhost"'
    detail = f"pod or {containers(unset)} must set securityContext.seccompProfile.type to {profiles}"
    return Violation("seccompProfile", detail)
