"""Converts a container's resources and security context to the runtime's format.

The functions follow the kubelet's cm/helpers_linux and securitycontext code. They do no I/O.
"""

import re
from pathlib import Path

from msgspec.structs import replace

from edgekube.agent.kubelet.common.pod_spec import is_sidecar, qos_class
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.agent.kubelet.pod.allocation import effective_resources, requests_of
from edgekube.api import quantity
from edgekube.api.helpers.annotations import APPARMOR_PREFIX
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ImageInfo
from edgekube.host.runtime.spec import ContainerSecurityContext, ResourceLimits
from edgekube.lib.process.helper_users import HELPER_IDS

MIN_SHARES = 2
SHARES_PER_CPU = 1024
MIN_QUOTA_MICROSECONDS = 1000
CPU_PERIOD_MICROSECONDS = 100_000
NODE_CRITICAL = 2_000_000_000
"""The priority of pods that a node needs in order to work (scheduling.SystemCriticalPriority)."""
OOM_SCORE = {"Guaranteed": -997, "BestEffort": 1000}


def limits_of(pod: core_v1.Pod, container: core_v1.Container, *, node_memory: int) -> ResourceLimits:
    """Return a container's cgroup limits and OOM score adjustment.

    Args:
        node_memory: The node's memory in bytes, which determines the OOM score of Burstable pods.
    """
    resources = effective_resources(container.resources, pod.spec.resources)
    cpu = quantity.milli(resources.limits["cpu"]) if "cpu" in resources.limits else 0
    memory = quantity.value(resources.limits["memory"]) if "memory" in resources.limits else 0
    cpu_request = quantity.milli(resources.requests["cpu"]) if "cpu" in resources.requests else cpu
    return ResourceLimits(
        memory=memory or None,
        cpu_shares=max(cpu_request * SHARES_PER_CPU // 1000, MIN_SHARES),
        cpu_quota=max(cpu * CPU_PERIOD_MICROSECONDS // 1000, MIN_QUOTA_MICROSECONDS) if cpu else None,
        cpu_period=CPU_PERIOD_MICROSECONDS,
        oom_score_adj=_oom_score(pod, container, node_memory),
    )


def _oom_score(pod: core_v1.Pod, container: core_v1.Container, node_memory: int) -> int:
    """Return the OOM score adjustment, following the kubelet's QoS policy.

    A sidecar never gets a higher score than the regular containers that it supports.
    """
    qos = qos_class(pod)
    if (pod.spec.priority or 0) >= NODE_CRITICAL:
        return OOM_SCORE["Guaranteed"]
    if qos in OOM_SCORE:
        return OOM_SCORE[qos]
    spare = _spare_memory(pod)
    score = _burstable_oom_score(container, node_memory, spare=spare)
    if is_sidecar(container):
        return min(
            score, *(_burstable_oom_score(main, node_memory, spare=spare) for main in pod.spec.containers)
        )
    return score


def _spare_memory(pod: core_v1.Pod) -> int:
    """Return the pod's spare memory request in bytes, divided by the number of its containers.

    The spare part is the pod-level request (KEP-2837) minus the requests of the containers.
    """
    if pod.spec.resources is None:
        return 0
    plain = replace(pod, spec=replace(pod.spec, resources=None))
    spare = requests_of(pod)["memory"] - requests_of(plain)["memory"]
    return spare // (len(pod.spec.containers) + len(pod.spec.init_containers))


def _burstable_oom_score(container: core_v1.Container, node_memory: int, *, spare: int) -> int:
    resources = container.resources or core_v1.ResourceRequirements()
    text = resources.requests.get("memory") or resources.limits.get("memory") or "0"
    share = 1000 * (quantity.value(text) + spare) // max(node_memory, 1)
    return min(max(1000 - share, 3), 999)


def security_of(
    pod: core_v1.Pod,
    container: core_v1.Container,
    image: ImageInfo,
    *,
    profiles: Path,
    seccomp_default: bool = False,
) -> ContainerSecurityContext:
    """Return the user, groups and privileges that a container runs with.

    Args:
        image: The container's image, which provides the default user.
        profiles: The directory of seccomp profiles of type Localhost.
        seccomp_default: Whether a container without a seccomp profile gets RuntimeDefault.

    Raises:
        ConfigError: The node does not support a setting, or the container would run as a reserved user,
            or as root despite runAsNonRoot.
    """
    if pod.spec.host_users is False:
        raise ConfigError("the runtime does not support user namespaces (spec.hostUsers is false)")
    pod_context = pod.spec.security_context or core_v1.PodSecurityContext()
    container_context = container.security_context or core_v1.SecurityContext()
    user = pod_context.run_as_user if container_context.run_as_user is None else container_context.run_as_user
    group = (
        pod_context.run_as_group if container_context.run_as_group is None else container_context.run_as_group
    )
    non_root = (
        pod_context.run_as_non_root
        if container_context.run_as_non_root is None
        else container_context.run_as_non_root
    )
    if non_root:
        _check_non_root(container.name, image, user)
    _check_not_reserved(container.name, image, user)
    cap_add, cap_drop = _capabilities(container_context.capabilities or core_v1.Capabilities())
    seccomp = container_context.seccomp_profile or pod_context.seccomp_profile
    if seccomp is None and seccomp_default:
        seccomp = core_v1.SeccompProfile(type="RuntimeDefault")
    groups = (
        *pod_context.supplemental_groups,
        *((pod_context.fs_group,) if pod_context.fs_group is not None else ()),
    )
    needs_group = pod_context.supplemental_groups_policy == "Strict" and group is None
    if needs_group:
        # When a group is set, the runtime does not add the groups from the image's /etc/group.
        group = _group_of(image)
    return ContainerSecurityContext(
        user=_user(user, group, image),
        groups=groups,
        prefers_login_group=needs_group and ":" not in image.user,
        has_image_groups=pod_context.supplemental_groups_policy != "Strict",
        privileged=bool(container_context.privileged),
        read_only_root=bool(container_context.read_only_root_filesystem),
        no_new_privileges=container_context.allow_privilege_escalation is False
        and not container_context.privileged,
        cap_add=cap_add,
        cap_drop=cap_drop,
        seccomp=_seccomp(None if container_context.privileged else seccomp, profiles),
        apparmor=_apparmor(
            container_context.app_armor_profile
            or _annotated_apparmor(pod, container)
            or pod_context.app_armor_profile
        ),
        # Network sysctls are set when the pod's network namespace is created.
        sysctls={
            name: s.value
            for s in pod_context.sysctls
            if not (name := s.name.replace("/", ".")).startswith("net.")
        },
        mask_proc=container_context.proc_mount != "Unmasked",
    )


def _capabilities(capabilities: core_v1.Capabilities) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the capabilities to add and to drop, with no name in both lists.

    As in containerd, a name in both lists is dropped. Podman would reject it, and Docker would add it.
    """
    dropped = tuple(name.upper() for name in capabilities.drop)
    return tuple(name.upper() for name in capabilities.add if name.upper() not in dropped), dropped


def _user(user: int | None, group: int | None, image: ImageInfo) -> str:
    if user is None and group is None:
        return ""
    name = image.user.partition(":")[0] or "0" if user is None else str(user)
    return name if group is None else f"{name}:{group}"


def _group_of(image: ImageInfo) -> int:
    """Return the numeric group ID that the image specifies, or 0 if there is none.

    The fallback is 0 because a user that the image does not define also runs with group 0.
    """
    text = image.user.partition(":")[2]
    return int(text) if re.fullmatch(r"[0-9]{1,10}", text) else 0


def _annotated_apparmor(pod: core_v1.Pod, container: core_v1.Container) -> core_v1.AppArmorProfile | None:
    """Return the profile that a container's deprecated annotation selects, which many charts still use."""
    text = pod.metadata.annotations.get(APPARMOR_PREFIX + container.name, "")
    if text.startswith("localhost/"):
        return core_v1.AppArmorProfile(type="Localhost", localhost_profile=text.removeprefix("localhost/"))
    kind = {"runtime/default": "RuntimeDefault", "unconfined": "Unconfined"}.get(text)
    return core_v1.AppArmorProfile(type=kind) if kind else None


def _apparmor(profile: core_v1.AppArmorProfile | None) -> str:
    if profile is None or profile.type == "RuntimeDefault":
        return ""
    if profile.type == "Localhost" and profile.localhost_profile.strip() == "unconfined":
        # The runtime treats this name as "no profile", but Pod Security would accept it as a real profile.
        raise ConfigError(
            'appArmorProfile.localhostProfile must not be "unconfined". '
            "To run without a profile, set appArmorProfile.type to Unconfined"
        )
    return profile.localhost_profile if profile.type == "Localhost" else "unconfined"


def _seccomp(profile: core_v1.SeccompProfile | None, profiles: Path) -> str:
    """Return the seccomp profile for the runtime. The default is unconfined, as in the kubelet."""
    if profile is None or profile.type == "Unconfined":
        return "unconfined"
    return str(profiles / profile.localhost_profile) if profile.type == "Localhost" else ""


def _check_not_reserved(name: str, image: ImageInfo, user: int | None) -> None:
    """Reject the user IDs of helper programs such as etcd.

    The kernel counts processes, epoll watches and inotify instances per user ID, across all containers. A
    container with the ID of a helper could use up the helper's share, which would stop the helper.
    """
    text = image.user.partition(":")[0] if user is None else str(user)
    # The runtime accepts a sign and any number of leading zeros, and truncates the number to 32 bits.
    number = re.fullmatch(r"([+-]?)0*([0-9]{1,19})", text)
    if number and int(number[1] + number[2]) % 2**32 in HELPER_IDS:
        raise ConfigError(
            f"user ID {text} is reserved for edgekube's helper programs. Set runAsUser to an ID outside "
            f'{HELPER_IDS[0]} to {HELPER_IDS[-1]} (container: "{name}")'
        )


class RootUserError(ConfigError):
    """A container with runAsNonRoot could run as root."""

    problem_reason = "RunsAsRoot"


def _check_non_root(name: str, image: ImageInfo, user: int | None) -> None:
    if user is not None:
        if user == 0:
            raise RootUserError(f'container\'s runAsUser breaks non-root policy (container: "{name}")')
        return
    image_user = image.user.partition(":")[0]
    if image_user == "root" or not image_user.lstrip("0"):
        raise RootUserError(f'container has runAsNonRoot and image will run as root (container: "{name}")')
    # The runtime treats non-ASCII digits as a user name, and larger numbers can wrap around to 0.
    if not re.fullmatch(r"[0-9]{1,10}", image_user) or int(image_user) >= 2**31:
        raise RootUserError(
            f"container has runAsNonRoot and image has non-numeric user ({image_user}), "
            "cannot verify user is non-root "
            f'(container: "{name}")'
        )
