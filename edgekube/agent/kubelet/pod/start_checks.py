"""Finds the settings and images with which a container can never be created on this node.

The checks run before each creation. They also run after the download for an update or a standby copy, so that
no working pod is stopped for such a replacement. They may read only the fields that `outline_of` keeps.
"""

import os
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.common.pod_spec import all_containers, is_sidecar
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.agent.kubelet.pod.runtime_settings import security_of
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, node_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import HANDLER_LABEL, ContainerInfo, ContainerRuntime, ImageInfo

MAX_IMAGE_LABEL_BYTES = 256 << 10
"""The maximum total size of an image's labels. Every container list repeats them for each container."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartChecks:
    """The checks that depend on the node's runtime and configuration."""

    config: KubeletConfig
    runtime: ContainerRuntime
    runtime_classes: ObjectCache[node_v1.RuntimeClass]

    async def check_outline(self, outline: core_v1.PodSpec, images: Mapping[str, ImageInfo]) -> None:
        """Check a future pod, given its images by reference. The errors are those of `select_handler`."""
        pod = core_v1.Pod(spec=outline)
        profiles = self.config.seccomp_dir
        await self.select_handler(pod, ())
        for container in all_containers(pod):
            if image := images.get(container.image):
                check_container(container, image)
                _check_seccomp(security_of(pod, container, image, profiles=profiles).seccomp, profiles)

    async def select_handler(self, pod: core_v1.Pod, existing: Iterable[ContainerInfo]) -> str:
        """Return the OCI runtime handler of the pod's RuntimeClass, or "" if the pod names none.

        A pod keeps the handler of its `existing` containers, even if the RuntimeClass is deleted or replaced.

        Raises:
            ConfigError: The RuntimeClass does not exist, or the pod has an unsupported setting.
            ContainerRuntimeError: The node lacks the handler, or the runtime does not respond.
        """
        name = pod.spec.runtime_class_name
        if not name:
            return ""
        handler = next(filter(None, (info.labels.get(HANDLER_LABEL) for info in existing)), "")
        if not handler:
            found = self.runtime_classes.get(Key("", name))
            if found is None:
                raise ConfigError(
                    f'failed to get runtime class "{name}": runtimeclass.node.k8s.io "{name}" not found'
                )
            handler = found.handler
        if (await self.runtime.inspect_handler(handler)).is_gvisor:
            _check_for_gvisor(pod.spec)
        return handler


def check_container(container: core_v1.Container, image: ImageInfo) -> None:
    """Raise ConfigError if no node accepts a container's image or one of its mounts."""
    if image.label_bytes > MAX_IMAGE_LABEL_BYTES:
        raise ConfigError(
            f'image "{container.image}" has {image.label_bytes >> 10} KiB of labels, '
            f"which exceeds the limit of {MAX_IMAGE_LABEL_BYTES >> 10} KiB"
        )
    if image.unsafe:
        raise ConfigError(
            f'image "{container.image}" has {image.unsafe}, which is not allowed. Rebuild the '
            "image without it"
        )
    for mount in container.volume_mounts:
        if mount.recursive_read_only == "Enabled":
            raise ConfigError(
                f'volume mount "{mount.name}": recursive read-only mounts are not supported by the runtime'
            )


def _check_seccomp(profile: str, profiles: Path) -> None:
    path = Path(profile)
    # No API validation applies to an outline, and its author must not learn which other files exist.
    is_inside = path.is_relative_to(profiles) and ".." not in path.parts
    if path.is_absolute() and not (is_inside and os.path.isfile(path)):  # noqa: PTH113 - it never raises
        raise ConfigError(f"the seccomp profile {path} does not exist")


def _check_for_gvisor(spec: core_v1.PodSpec) -> None:
    """Refuse what needs a common kernel, because each container gets its own."""
    concurrent = (*filter(is_sidecar, spec.init_containers), *spec.containers)
    if spec.host_pid or (spec.share_process_namespace and len(concurrent) > 1):
        raise ConfigError("gVisor does not support hostPID or shareProcessNamespace")
    writers = Counter(
        name
        for container in concurrent
        for name in {mount.name for mount in container.volume_mounts if not mount.read_only}
    )
    if shared := sorted(name for name, count in writers.items() if count > 1):
        raise ConfigError(
            f'several containers can write to the volume "{shared[0]}", but gVisor does not share file locks '
            "between them. Set readOnly in the volumeMounts of all containers but one"
        )
