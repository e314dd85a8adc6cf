"""Builds the runtime's specification of a container."""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from edgekube.agent.kubelet.common.container_labels import (
    IMAGE_ID,
    MISSING_DISKS,
    NODE_IP,
    VOLUME_EPOCHS,
    container_labels,
    runtime_name,
)
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_spec import qos_class
from edgekube.agent.kubelet.env.downward import UnknownField, uses_node_ip
from edgekube.agent.kubelet.env.environment import ConfigError, Sources, environment
from edgekube.agent.kubelet.env.expand import TooLong, expand_all
from edgekube.agent.kubelet.env.services import service_environment
from edgekube.agent.kubelet.log.pod_logs import link_container_log, make_log_folder, move_logs_to_disk
from edgekube.agent.kubelet.pod.allocation import effective_resources, resources_label
from edgekube.agent.kubelet.pod.pod_devices import PodDevices
from edgekube.agent.kubelet.pod.runtime_settings import limits_of, security_of
from edgekube.agent.kubelet.pod.size_limits import check_pod_size
from edgekube.agent.kubelet.pod.start_checks import StartChecks, check_container
from edgekube.agent.kubelet.pod.state import WorkerState
from edgekube.agent.kubelet.status.allocatable import NodeResources
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.agent.kubelet.volumes.claim import volume_epochs
from edgekube.agent.kubelet.volumes.etc import HOST_NAME_MAX, kernel_hostname
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.pod_namespaces import pod_namespace
from edgekube.agent.state.cluster_cache import ClusterCache, NotLoaded
from edgekube.api.edge.node_conditions import has_memory_limit
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import BoardFacts
from edgekube.host.runtime.base import HANDLER_LABEL, ContainerInfo, ImageInfo
from edgekube.host.runtime.spec import ContainerSpec
from edgekube.lib.oci.reference import parse_reference
from edgekube.lib.process.namespaces import Namespace


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerSpecBuilder:
    """Builds container specifications, and prepares their mounts, devices and log directories.

    `memory_cgroup_problem` is the reason why memory limits cannot be set until the next boot, or "" if they
    can.
    """

    config: KubeletConfig
    facts: BoardFacts
    cache: ClusterCache
    checks: StartChecks
    volumes: VolumeManager
    devices: PodDevices
    network: NetworkState
    resources: NodeResources
    memory_cgroup_problem: str

    async def build(
        self,
        pod: core_v1.Pod,
        container: core_v1.Container,
        *,
        attempt: int,
        image: ImageInfo,
        worker_state: WorkerState,
        pid_of: str,
        existing: Iterable[ContainerInfo],
    ) -> ContainerSpec:
        """Build the runtime specification for one attempt to run a container.

        Args:
            attempt: The number of earlier attempts to run this container.
            worker_state: The state of the pod's worker, which includes the network attachment.
            pid_of: The container whose PID namespace to join, "host" for the node's, or "" for a new one.
            existing: The pod's containers, including those that have exited.

        Raises:
            ConfigError: The container cannot be created with its current configuration.
            ContainerRuntimeError: The node lacks the pod's OCI runtime.
        """
        if self.memory_cgroup_problem and has_memory_limit(pod.spec):
            # The pod was bound without the scheduler, or before a reboot that disabled the memory controller.
            raise ConfigError(self.memory_cgroup_problem, problem_reason="MemoryLimitsUnavailable")
        if too_many := check_pod_size(pod):
            # Check again, because ephemeral containers are added after the sandbox is created.
            raise ConfigError(too_many)
        check_container(container, image)
        handler = await self.checks.select_handler(pod, existing)
        config = self.config
        await move_logs_to_disk(config)
        try:
            files = await self.volumes.env_files(pod, container)
            sources = self._sources(pod, worker_state, files=files)
            env = environment(pod, container, sources)
            command = expand_all(container.command, env)
            args = expand_all(container.args, env)
            mounts, missing_disks = await self.volumes.mounts(pod, container, env, attempt=attempt)
            devices = self.volumes.devices(pod, container)
        except (UnknownField, VolumeError, TooLong, NotLoaded) as error:
            raise ConfigError(str(error)) from error
        allocated, dra_devices = await self.devices.allocate(pod, container)
        devices = (*devices, *dra_devices)
        security = security_of(
            pod, container, image, profiles=config.seccomp_dir, seccomp_default=config.seccomp_default
        )
        # A container without masks sees the original, which is more complete than its replacement.
        is_masked = security.mask_proc and not security.privileged
        mounts = (*(each for each in allocated.mounts if is_masked or not each.replaces_mask), *mounts)
        folder = PodFolder.of(config.pods_dir, pod)
        log_path = folder.log(container.name, attempt)
        make_log_folder(config.pod_logs_dir, folder, container.name)
        spec = pod.spec
        return ContainerSpec(
            name=runtime_name(pod, container.name, attempt=attempt),
            image=container.image,
            image_id=image.id,
            command=command or None,
            args=args or None,
            env={**allocated.env, **env},
            working_dir=container.working_dir,
            labels=container_labels(
                pod, container, attempt=attempt, boot_id=self.facts.boot_id, log_path=str(log_path)
            )
            | resources_label(effective_resources(container.resources, spec.resources))
            | {IMAGE_ID: image_identity(container.image, image)}
            | {MISSING_DISKS: json.dumps([str(point) for point in missing_disks])}
            | ({HANDLER_LABEL: handler} if handler else {})
            | ({NODE_IP: sources.placement.node_ip} if uses_node_ip(pod, container) else {})
            | ({VOLUME_EPOCHS: epochs} if (epochs := volume_epochs(self.cache, pod)) else {}),
            mounts=tuple({mount.target: mount for mount in mounts}.values()),
            devices=tuple({device.target: device for device in (*allocated.devices, *devices)}.values()),
            limits=limits_of(pod, container, node_memory=self.facts.memory),
            security=replace(security, groups=tuple(dict.fromkeys((*security.groups, *allocated.groups)))),
            stdin=bool(container.stdin),
            stdin_once=bool(container.stdin_once),
            tty=bool(container.tty),
            netns="" if worker_state.attachment is None else worker_state.attachment.netns,
            pid_of=pid_of,
            ipcns="host" if spec.host_ipc else pod_namespace(folder, Namespace.IPC),
            utsns=pod_namespace(folder, Namespace.UTS),
            hostname="" if spec.host_network else _hostname(pod, config),
            cgroup_parent=pod_cgroup(config, pod),
            log_path=log_path,
            stop_signal=container.lifecycle.stop_signal if container.lifecycle else "",
            handler=handler,
        )

    def link_log(self, pod: core_v1.Pod, spec: ContainerSpec, *, container_id: str) -> None:
        """Link a created container's log into the folder that log collectors read, if the node has one."""
        if logs := self.config.pod_logs_dir:
            with suppress(OSError):  # `rotate_logs` tries again, and reports the error.
                link_container_log(logs, pod, container_id=container_id, file=spec.log_path)

    def _sources(
        self,
        pod: core_v1.Pod,
        worker_state: WorkerState,
        *,
        files: Mapping[tuple[str, str], Mapping[str, str]],
    ) -> Sources:
        links = pod.spec.enable_service_links is not False
        services = tuple(self.cache.services)
        return Sources(
            config_map=partial(self.cache.config_map_for, pod),
            secret=partial(self.cache.secret_for, pod),
            services=service_environment(services, pod.metadata.namespace, links=links),
            placement=self.network.placement(
                pod, worker_state.attachment, allocatable=self.resources.allocatable()
            ),
            files=files,
        )


def image_identity(name: str, image: ImageInfo) -> str:
    """Return the image's registry digest, or its own SHA-256 ID if it has no digest."""
    repository = parse_reference(name).repository
    matching = (digest for digest in image.digests if digest.partition("@")[0] == repository)
    return next(matching, image.digests[0] if image.digests else f"sha256:{image.id}")


def pod_cgroup(config: KubeletConfig, pod: core_v1.Pod) -> str:
    """Return the parent cgroup of a pod's containers, or "" if the runtime chooses it."""
    if not config.cgroup_root:
        return ""
    qos = qos_class(pod).lower()
    middle = "" if qos == "guaranteed" else f"/{qos}"
    return f"{config.cgroup_root}{middle}/pod{pod.metadata.uid}"


def _hostname(pod: core_v1.Pod, config: KubeletConfig) -> str:
    name = kernel_hostname(pod, config)
    if len(name) > HOST_NAME_MAX:
        raise ConfigError(
            f"failed to construct FQDN from pod hostname and cluster domain, FQDN {name} is too long "
            f"({HOST_NAME_MAX} characters is the max, {len(name)} characters requested)"
        )
    return name
