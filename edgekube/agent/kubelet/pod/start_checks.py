"""Finds the settings and images with which a container cannot be created on this node.

The checks run after the download for an update or a standby copy, so that no working pod is stopped for such
a replacement. They may read only the fields that `outline_of` keeps. Some also run before each creation.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from edgekube.agent.kubelet.common.pod_spec import all_containers, is_sidecar
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.agent.kubelet.pod.runtime_settings import security_of
from edgekube.agent.kubelet.volumes import host_path
from edgekube.agent.kubelet.volumes.manager import is_read_only_source
from edgekube.api.helpers.sysctls import check_sysctls
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, node_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import HANDLER_LABEL, ContainerInfo, ContainerRuntime, ImageInfo
from edgekube.host.runtime.spec import ContainerSecurityContext
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.process.apparmor import loaded_profiles

MAX_IMAGE_LABEL_BYTES = 256 << 10
"""The maximum total size of an image's labels. Every container list repeats them for each container."""
MAX_DEPTH = 16
_BUILT_IN_PROFILES = frozenset({"", "unconfined"})


@dataclass(frozen=True, slots=True, kw_only=True)
class StartChecks:
    """The checks that depend on the node's runtime and configuration."""

    config: KubeletConfig
    runtime: ContainerRuntime
    runtime_classes: ObjectCache[node_v1.RuntimeClass]
    disks: DaemonThreads = field(default_factory=lambda: DaemonThreads(limit=8))

    async def check_outline(self, outline: core_v1.PodSpec, images: Mapping[str, ImageInfo]) -> None:
        """Check a future pod, given its images by reference.

        Raises:
            ConfigError: The node would refuse one of the pod's settings or images.
            ContainerRuntimeError: See `select_handler`.
            VolumeError: A hostPath is missing or has another type.
        """
        pod = core_v1.Pod(spec=outline)
        await self.select_handler(pod, ())
        if forbidden := check_sysctls(pod, self.config.unsafe_sysctls):
            raise ConfigError(forbidden)
        host_paths = [each.host_path for each in outline.volumes if each.host_path]
        created = [PurePosixPath(each.path) for each in host_paths if each.type in {"", "DirectoryOrCreate"}]
        for source in host_paths:
            parent = PurePosixPath(source.path).parent
            if source.type == "FileOrCreate" and any(each.is_relative_to(parent) for each in created):
                continue  # Another volume creates the file's directory.
            await host_path.check(self.disks, source)
        may_install_profiles = outline.init_containers and host_paths
        for container in all_containers(pod):
            if image := images.get(container.image):
                check_container(container, image)
                security = security_of(pod, container, image, profiles=self.config.seccomp_dir)
                if not (may_install_profiles or security.privileged):
                    await self._check_profiles(security)

    async def _check_profiles(self, security: ContainerSecurityContext) -> None:
        if security.seccomp not in _BUILT_IN_PROFILES and not os.access(security.seccomp, os.R_OK):
            raise ConfigError(f"the seccomp profile {security.seccomp} does not exist")
        if security.apparmor not in _BUILT_IN_PROFILES:
            loaded = loaded_profiles()
            is_ignored = loaded is None and (await self.runtime.info()).name == "docker"
            if not is_ignored and security.apparmor not in (loaded or ()):
                raise ConfigError(f"the AppArmor profile {security.apparmor} is not loaded")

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


def _check_for_gvisor(spec: core_v1.PodSpec) -> None:
    """Refuse what needs a common kernel, because each container gets its own."""
    concurrent = (*filter(is_sidecar, spec.init_containers), *spec.containers)
    if spec.host_pid or (spec.share_process_namespace and len(concurrent) > 1):
        raise ConfigError("gVisor does not support hostPID or shareProcessNamespace")
    writable = [(each.name, place) for each in concurrent for place in _writable_places(spec, each)]
    writers = {place: name for name, place in writable}
    for name, place in writable:
        for each in (place, *place.parents):
            if (other := writers.get(each, name)) != name:
                raise ConfigError(
                    f'the containers "{name}" and "{other}" can write to the same volume, but gVisor does '
                    "not share file locks between them. Set readOnly in the volumeMounts of one of them"
                )


def _writable_places(spec: core_v1.PodSpec, container: core_v1.Container) -> Iterator[PurePosixPath]:
    """Yield a path for each writable mount. Two volumes with the same claim or hostPath get the same one."""
    volumes = {each.name: each for each in spec.volumes}
    for mount in container.volume_mounts:
        volume = volumes.get(mount.name)
        if mount.read_only or volume is None or is_read_only_source(volume):
            continue
        if claim := volume.persistent_volume_claim:
            root = f"claims/{claim.claim_name}"
        else:
            root = volume.host_path.path if volume.host_path else f"volumes/{volume.name}"
        # A path can have thousands of parts, and each of its parents is looked up.
        yield PurePosixPath(*PurePosixPath(root, mount.sub_path or mount.sub_path_expr).parts[:MAX_DEPTH])
