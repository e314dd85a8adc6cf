"""Set up, refresh and remove the volumes of pods, and compute the mounts of their containers."""

import asyncio
import errno
import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_spec import is_long_running
from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.agent.kubelet.env.env_file import MAX_ENV_FILE_BYTES, InvalidEnvFile, parse
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.agent.kubelet.env.expand import expand, missing
from edgekube.agent.kubelet.log.pod_logs import collector_mounts, follow_moved_logs, remove_pod_logs
from edgekube.agent.kubelet.volumes import claim, etc, host_path, kubelet_layout
from edgekube.agent.kubelet.volumes.atomic import make_mount_point
from edgekube.agent.kubelet.volumes.base import TokenSource, VolumeContext, VolumeError, VolumeGuard, on_disk
from edgekube.agent.kubelet.volumes.etc_files import EtcFiles
from edgekube.agent.kubelet.volumes.host_disks import ContainerMounts, HostDisks
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.agent.kubelet.volumes.pod_namespaces import create_pod_namespaces, shared_memory
from edgekube.agent.kubelet.volumes.sub_path import SubPath, SubPathMounts
from edgekube.agent.kubelet.volumes.volume_types import KINDS, READ_ONLY, is_in_memory, kind_of
from edgekube.agent.state.cluster_cache import ClusterCache, NotLoaded
from edgekube.api.edge.pod_readiness import WAITING_FOR_DATA
from edgekube.api.helpers.csi import RegisteredDriver
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.spec import Device, Mount
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.clock import Clock
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.beneath import read_beneath, remove_tree
from edgekube.lib.time_budget import TimeBudget
from edgekube.protocol.wire import ClaimExpansion

if TYPE_CHECKING:
    from edgekube.agent.kubelet.volumes.network.mounts import NetworkMounts

log = logging.getLogger(__name__)

MAX_CONCURRENT_REMOVALS = 2
"""The maximum number of pods whose volumes are removed at the same time."""
MAX_HUNG_DISK_OPERATIONS = 64
"""The maximum number of disk operations that may hang at once. Further operations are rejected."""
PATH_MAX = 4096
PROPAGATION = {"HostToContainer": "rslave", "Bidirectional": "rshared"}


class VolumeManager:
    """Manages the volumes of all pods on this node."""

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        config: KubeletConfig,
        cache: ClusterCache,
        *,
        clock: Clock,
        tmpfs: bool,
        certificates: PodCertificates,
        drivers: Mapping[str, RegisteredDriver] | None = None,
        boot_id: str = "unknown",
        changed: Callable[[], None] = lambda: None,
        report_expansion: Callable[[core_v1.Pod, ClaimExpansion], None] = lambda _pod, _report: None,
        guard: Callable[[], VolumeGuard] | None = None,
    ) -> None:
        """Create the volume manager.

        Args:
            tmpfs: Whether the agent may create tmpfs and bind mounts.
            drivers: The CSI drivers that are registered on this node, by name.
            boot_id: The ID of the current boot, used to detect mounts from before a reboot.
            changed: Called when the result of `in_use` may have changed.
            report_expansion: Called with the result of each attempt to expand a pod's volume.
            guard: Returns the guard of local-path volumes. It is called only if a pod uses such a volume.
        """
        self._guard = guard

        def load_network() -> "NetworkMounts":
            from edgekube.agent.kubelet.volumes.network.mounts import NetworkMounts  # noqa: PLC0415 - rarely needed

            known = {} if drivers is None else drivers
            return NetworkMounts(
                config, known, boot_id=boot_id, changed=changed, report_expansion=report_expansion
            )

        self._load_network = load_network
        self._network = self._load_network() if any(config.mount_records_dir.rglob("*.json")) else None
        self._config = config
        self._cache = cache
        self._certificates = certificates
        self._clock = clock
        self._tmpfs = tmpfs
        self._removals = asyncio.Semaphore(MAX_CONCURRENT_REMOVALS)
        self._disks = DaemonThreads(limit=MAX_HUNG_DISK_OPERATIONS)
        self._sub_paths = SubPathMounts(config.sub_paths_dir, may_mount=tmpfs)
        self.host_disks = HostDisks(self._disks)
        self.etc_files = EtcFiles(config)

    async def make(
        self,
        pod: core_v1.Pod,
        placement: PodPlacement,
        token: TokenSource,
        *,
        resumed: bool = False,
        is_refresh: bool = False,
    ) -> float:
        """Set up or refresh all volumes of a pod.

        Args:
            placement: The pod's IP addresses and node details, for the downward API.
            token: Requests ServiceAccount tokens for the pod.
            resumed: Whether the pod already ran on this node.
            is_refresh: Whether the volumes are already set up. Running containers then keep receiving
                tokens and ConfigMaps, even if a local volume has a problem.

        Returns:
            The time of the next refresh in seconds since the epoch, or infinity if none is needed.

        Raises:
            VolumeError: A volume cannot be set up.
        """
        folder = PodFolder.of(self._config.pods_dir, pod)
        context = VolumeContext(
            pod=pod,
            folder=folder.root,
            cache=self._cache,
            config_map=partial(self._cache.config_map_for, pod),
            secret=partial(self._cache.secret_for, pod),
            placement=placement,
            token=token,
            now=self._clock(),
            resumed=resumed,
            tmpfs=self._tmpfs,
            disks=self._disks,
            certificates=self._certificates,
        )
        if not is_refresh:
            await self._verify_local(pod)
        refresh_at = math.inf
        budget = TimeBudget()
        for volume in pod.spec.volumes:
            await budget.checkpoint()
            try:
                if remote := self._remote(pod, volume):
                    mounted = await (await self._mounts(folder)).set_up(context, remote)
                elif await self._lacks_disk(pod, volume):
                    continue
                else:
                    mounted = await KINDS[kind_of(volume)](context, volume, folder.volume(volume.name))
            except (VolumeError, NotLoaded) as error:
                raise _setup_error(volume.name, str(error)) from error
            refresh_at = min(refresh_at, mounted.refresh_at)
        self.etc_files.write(pod, placement.pod_ips or placement.pod_ip, is_refresh=is_refresh)
        await self._add_to_kubelet_layout(pod)
        if self._tmpfs:
            # A hostname that is too long is reported when the container is created.
            hostname = etc.kernel_hostname(pod, self._config)[: etc.HOST_NAME_MAX]
            create_pod_namespaces(pod, folder, hostname=hostname)
        return refresh_at

    async def verify(self, pod: core_v1.Pod) -> None:
        """Check that a pod's volumes are still mounted and have their data, so that a container may start.

        Raises:
            VolumeError: No container of the pod may start.
        """
        await self._verify_local(pod)
        # A container would otherwise write to the directory below the mount, which is on the SD card.
        folder = PodFolder.of(self._config.pods_dir, pod)
        for volume in pod.spec.volumes:
            if self._network and (remote := self._remote(pod, volume)):
                is_unmounted = self._network.is_unmounted(remote)
            else:
                is_unmounted = (
                    self._tmpfs and is_in_memory(volume) and not folder.volume(volume.name).is_mount()
                )
            if is_unmounted:
                raise _setup_error(volume.name, "another program has unmounted it")

    async def _verify_local(self, pod: core_v1.Pod) -> None:
        # A device or a disk may have been unplugged since the volumes were set up.
        for each in pod.spec.volumes:
            try:
                await self._require_disk(pod, each)
                if each.host_path is not None and not await self._lacks_disk(pod, each):
                    await host_path.prepare(self._disks, each.host_path)
            except VolumeError as error:
                raise _setup_error(each.name, str(error)) from error
        for name, key, path in self._guarded_paths(pod):
            if self._guard and (volume := self._cache.local_volumes.get(key)):
                await self._guard().check(volume)
                continue
            persistent = self._cache.volumes.get(key)
            is_block = persistent is not None and persistent.spec.volume_mode == "Block"
            if problem := await on_disk(
                self._disks, path, partial(claim.path_problem, path, is_block=is_block)
            ):
                raise _setup_error(name, problem)
        # This loop does not wait, so its result still applies when the caller starts the container.
        for name, key, path in self._guarded_paths(pod):
            volume = self._cache.local_volumes.get(key)
            if self._guard and volume and (problem := self._guard().refusal(volume, path)):
                raise _setup_error(name, problem, reason=WAITING_FOR_DATA)

    async def _lacks_disk(self, pod: core_v1.Pod, volume: core_v1.Volume) -> bool:
        source = claim.host_path_of(self._cache, pod, volume)
        return source is not None and await self.host_disks.missing(Path(source.path)) is not None

    async def _require_disk(self, pod: core_v1.Pod, volume: core_v1.Volume) -> None:
        """Raise VolumeError if the pod's spec already shows that `mounts` would wait for a hostPath's disk.

        A rollout then does not stop the previous pod in vain.
        """
        if source := claim.host_path_of(self._cache, pod, volume):
            uses = {
                (mount.sub_path, self._is_disk_optional(pod, container, volume=volume, mount=mount))
                for container in (*pod.spec.init_containers, *pod.spec.containers)
                for mount in container.volume_mounts
                if mount.name == volume.name
            }
            for sub_path, is_optional in sorted(uses):
                await self.host_disks.check(source, sub_path, is_optional=is_optional)

    def _is_disk_optional(
        self,
        pod: core_v1.Pod,
        container: core_v1.Container,
        *,
        volume: core_v1.Volume,
        mount: core_v1.VolumeMount,
    ) -> bool:
        # A container that runs to completion, such as a backup, would succeed with an empty directory.
        return is_long_running(pod, container) and self._is_read_only(pod, volume, mount=mount)

    def _is_read_only(self, pod: core_v1.Pod, volume: core_v1.Volume, *, mount: core_v1.VolumeMount) -> bool:
        remote = self._remote(pod, volume)
        return (
            bool(mount.read_only)
            or is_read_only_source(volume)
            or "ro" in claim.directory_restrictions(self._cache, pod, volume)
            or bool(remote and remote.read_only)
        )

    def _guarded_paths(self, pod: core_v1.Pod) -> list[tuple[str, Key, Path]]:
        return [
            *claim.local_paths(self._cache, pod),
            *host_path.host_paths_into(pod, self._cache.local_volumes, node=self._config.node_name),
        ]

    def data_path(self, pod: core_v1.Pod, volume: core_v1.Volume) -> Path:
        """Return the path of a volume's data on the node. Raise ConfigError if its claim is not bound."""
        if volume.host_path is not None:
            return Path(volume.host_path.path)
        try:
            if remote := self._remote(pod, volume):
                return remote.path
            if volume.persistent_volume_claim is None and volume.ephemeral is None:
                return PodFolder.of(self._config.pods_dir, pod).volume(volume.name)
            return claim.path_of(self._cache, pod, volume)
        except VolumeError as error:
            raise ConfigError(str(error)) from error

    async def _add_to_kubelet_layout(self, pod: core_v1.Pod) -> None:
        """Make a pod's emptyDir and local volumes visible to backup tools. A failure is only logged."""
        root = self._config.root_dir
        if root is None:
            return
        uid = pod.metadata.uid
        kubelet_layout.create_pod_directory(root, uid)
        for volume in pod.spec.volumes if self._tmpfs else ():
            try:
                if volume.empty_dir is not None:
                    target = kubelet_layout.volume_directory(root, uid, plugin="empty-dir", name=volume.name)
                elif name := claim.local_volume_name(self._cache, pod, volume):
                    target = kubelet_layout.volume_directory(root, uid, plugin="local-volume", name=name)
                else:
                    continue
                source = self.data_path(pod, volume)
                await on_disk(self._disks, source, partial(kubelet_layout.bind_volume, source, target))
            except (EdgekubeError, OSError) as error:
                log.warning("backup tools cannot find volume %s of pod %s: %s", volume.name, uid, error)

    def in_use(self) -> tuple[str, ...]:
        """Return the value of the Node's status.volumesInUse."""
        return self._network.in_use() if self._network else ()

    def _remote(self, pod: core_v1.Pod, volume: core_v1.Volume) -> claim.NetworkVolume | None:
        return claim.network_volume(self._cache, pod, volume, root=self._config.mounts_dir)

    async def _mounts(self, folder: PodFolder) -> "NetworkMounts":
        """Return the manager of network mounts, and load it on first use."""
        # If a pod is deleted while the agent is stopped, the agent later finds it by this directory.
        folder.root.mkdir(parents=True, exist_ok=True)
        loaded = self._network or await asyncio.to_thread(self._load_network)
        self._network = self._network or loaded
        return self._network

    async def mounts(
        self, pod: core_v1.Pod, container: core_v1.Container, env: Mapping[str, str], *, attempt: int
    ) -> ContainerMounts:
        """Return a container's mounts, and create the bind mounts for its subPaths.

        Args:
            env: The container's environment variables, used to expand subPathExpr.
            attempt: The container's attempt number, which selects its termination message file.

        Raises:
            ConfigError: A volume mount is invalid or cannot be prepared.
            VolumeError: The container must wait for a disk.
        """
        folder = PodFolder.of(self._config.pods_dir, pod)
        volumes = {volume.name: volume for volume in pod.spec.volumes}
        requested, missing_disks = await self._requested_mounts(pod, container, env=env)
        mounts = {mount.target: follow_moved_logs(self._config, mount) for mount in requested}
        moved_logs = collector_mounts(self._config, mounts.values())
        await self._mount_sub_paths(pod, container, mounts)
        _make_nested_mount_points(container, volumes, mounts)
        for volume in pod.spec.volumes if missing_disks else ():
            if claim.host_path_of(self._cache, pod, volume):
                await self.host_disks.make_mount_points(mounts.values(), empty=folder.volume(volume.name))
        security = container.security_context or core_v1.SecurityContext()
        for name in ("hosts", "hostname", "resolv.conf"):
            # The kubelet always mounts /etc/hosts writable. containerd mounts the other two like the root.
            read_only = name != "hosts" and bool(security.read_only_root_filesystem)
            target = f"/etc/{name}"
            mounts.setdefault(target, Mount(source=str(folder.etc(name)), target=target, read_only=read_only))
        if (shared := shared_memory(folder)).is_mount():
            mounts.setdefault("/dev/shm", Mount(source=str(shared), target="/dev/shm"))  # noqa: S108 - a container path
        message = folder.termination(container.name, attempt)
        message.parent.mkdir(parents=True, exist_ok=True)
        message.touch()
        message.chmod(0o666)
        target = container.termination_message_path or "/dev/termination-log"
        mounts.setdefault(target, Mount(source=str(message), target=target))
        return ContainerMounts((*moved_logs, *mounts.values()), missing_disks)

    async def _requested_mounts(
        self, pod: core_v1.Pod, container: core_v1.Container, *, env: Mapping[str, str]
    ) -> ContainerMounts:
        """Expand a container's volumeMounts, and check the disk of each hostPath."""
        folder = PodFolder.of(self._config.pods_dir, pod)
        volumes = {volume.name: volume for volume in pod.spec.volumes}
        targets = {Path(each.mount_path) for each in container.volume_mounts}
        mounts: list[Mount] = []
        missing_disks: set[Path] = set()
        for requested in container.volume_mounts:
            mount = self._mount(pod, volumes, requested, env)
            volume = volumes[requested.name]
            if source := claim.host_path_of(self._cache, pod, volume):
                is_optional = self._is_disk_optional(pod, container, volume=volume, mount=requested)
                (mount, *stand_ins), points = await self.host_disks.protect(
                    source, mount, is_optional=is_optional, empty=folder.volume(volume.name)
                )
                missing_disks.update(points)
                mounts += [mount, *(each for each in stand_ins if Path(each.target) not in targets)]
            else:
                mounts.append(mount)
        return ContainerMounts(tuple(mounts), tuple(sorted(missing_disks)))

    def _mount(
        self,
        pod: core_v1.Pod,
        volumes: Mapping[str, core_v1.Volume],
        mount: core_v1.VolumeMount,
        env: Mapping[str, str],
    ) -> Mount:
        volume = volumes.get(mount.name)
        if volume is None:
            raise ConfigError(f'volume mount "{mount.name}" does not match any volume of the pod')
        source = self.data_path(pod, volume)
        sub_path = mount.sub_path
        if mount.sub_path_expr:
            if unknown := missing(mount.sub_path_expr, env):
                raise ConfigError(f'missing value for "{unknown}"')
            sub_path = expand(mount.sub_path_expr, env)
            if len(sub_path) > PATH_MAX:
                raise ConfigError(f'volume mount "{mount.name}": the expanded subPathExpr is too long')
        if volume.image is not None:
            return Mount(
                source=volume.image.reference,
                target=mount.mount_path,
                read_only=True,
                image=True,
                sub_path=sub_path,
            )
        try:
            flags = claim.directory_restrictions(self._cache, pod, volume)
        except VolumeError as error:
            raise ConfigError(str(error)) from error
        return Mount(
            source=str(source),
            sub_path=sub_path,
            target=mount.mount_path,
            read_only=self._is_read_only(pod, volume, mount=mount),
            restrictions=tuple(sorted(flags - {"ro"})),
            propagation=PROPAGATION.get(mount.mount_propagation, "private"),
        )

    async def _mount_sub_paths(
        self, pod: core_v1.Pod, container: core_v1.Container, mounts: dict[str, Mount]
    ) -> None:
        """Bind-mount each subPath to a safe location, and update `mounts` to use that location."""
        kinds = {volume.name: kind_of(volume) for volume in pod.spec.volumes}
        sub_paths = {}
        for requested in container.volume_mounts:
            mount = mounts[requested.mount_path]
            if mount.sub_path and not mount.image:
                sub_paths[mount.target] = SubPath(
                    volume=Path(mount.source),
                    path=mount.sub_path,
                    make=kinds[requested.name] not in READ_ONLY,
                    propagation=mount.propagation,
                )
        if sub_paths:
            uid = pod.metadata.uid
            work = partial(self._sub_paths.replace, uid, container.name, sub_paths)
            mount_points = await on_disk(self._disks, next(iter(sub_paths.values())).volume, work)
            for target, mount_point in mount_points.items():
                mounts[target] = replace(mounts[target], source=str(mount_point), sub_path="")

    def devices(self, pod: core_v1.Pod, container: core_v1.Container) -> tuple[Device, ...]:
        """Return the block devices for a container's volumeDevices.

        Raises:
            VolumeError: A volume is not a block device.
        """
        volumes = {volume.name: volume for volume in pod.spec.volumes}
        devices = []
        for requested in container.volume_devices:
            path = self.data_path(pod, volumes[requested.name]).resolve()
            if not path.is_block_device():
                raise VolumeError(f'volume "{requested.name}": {path} is not a block device')
            permissions = "r" if _read_only(volumes[requested.name]) else "rwm"
            devices.append(Device(source=str(path), target=requested.device_path, permissions=permissions))
        return tuple(devices)

    async def env_files(
        self, pod: core_v1.Pod, container: core_v1.Container
    ) -> Mapping[tuple[str, str], Mapping[str, str]]:
        """Read the env files that a container refers to with `fileKeyRef`.

        Returns:
            The variables of each existing file, keyed by volume name and path.

        Raises:
            ConfigError: The volume is not an emptyDir, or a file cannot be read or parsed.
        """
        keys = (source.file_key_ref for item in container.env if (source := item.value_from) is not None)
        references = {(key.volume_name, key.path) for key in keys if key is not None}
        files = {}
        for name, path in sorted(references):
            volume = next((item for item in pod.spec.volumes if item.name == name), None)
            if volume is None or volume.empty_dir is None:
                raise ConfigError(f'cannot find the emptyDir volume "{name}" of the pod')
            try:
                variables = await asyncio.to_thread(_read_env_file, self.data_path(pod, volume), path)
            except (OSError, UnicodeDecodeError) as error:
                reason = error.strerror if isinstance(error, OSError) else error
                raise ConfigError(f'couldn\'t read file "{path}" in volume "{name}": {reason}') from error
            except InvalidEnvFile as error:
                raise ConfigError(f'couldn\'t parse file "{path}" in volume "{name}": {error}') from error
            if variables is not None:
                files[name, path] = variables
        return files

    async def remove(self, folder: PodFolder, *, everything: bool) -> None:
        """Unmount and delete a pod's volumes.

        Args:
            everything: Whether to delete the pod's whole directory, including its logs.

        Raises:
            VolumeError: A volume cannot be unmounted or deleted.
        """
        target = folder.root if everything else folder.volumes
        self._certificates.forget(folder.uid)
        self.etc_files.forget(folder.uid)
        try:
            if self._network is not None:
                await on_disk(self._disks, folder.root, partial(self._sub_paths.remove, folder.uid))
                await self._network.tear_down(folder.uid)
            # Deleting millions of files takes minutes. Limit concurrent removals so that the thread pool
            # stays available for other work.
            async with self._removals:
                if everything and self._config.pod_logs_dir:
                    await asyncio.to_thread(remove_pod_logs, self._config.pod_logs_dir, folder)
                await asyncio.to_thread(self._remove, folder.uid, target)
        except OSError as error:
            raise VolumeError(f"cannot remove the pod's volumes in {folder.root}: {error}") from error

    def _remove(self, uid: str, target: Path) -> None:
        self._sub_paths.remove(uid)
        if self._config.root_dir is not None:
            kubelet_layout.remove_pod_directory(self._config.root_dir, uid)
        _remove_with_retries(lambda: remove_tree(target), target)


def _setup_error(name: str, problem: str, *, reason: str = "") -> VolumeError:
    return VolumeError(f'MountVolume.SetUp failed for volume "{name}" : {problem}', problem_reason=reason)


def _make_nested_mount_points(
    container: core_v1.Container, volumes: Mapping[str, core_v1.Volume], mounts: Mapping[str, Mount]
) -> None:
    """Create the mount points of volumes that are mounted inside a ConfigMap, Secret or projected volume."""
    for outer in container.volume_mounts:
        parent = mounts[outer.mount_path]
        if (
            kind_of(volumes[outer.name]) not in READ_ONLY
            or parent.image
            or outer.sub_path
            or outer.sub_path_expr
        ):
            continue
        for inner in container.volume_mounts:
            path = PurePosixPath(inner.mount_path)
            # A subPath or a hostPath can be a file, which cannot be mounted on a directory.
            may_be_file = inner.sub_path or inner.sub_path_expr or volumes[inner.name].host_path
            if path.is_relative_to(outer.mount_path) and not may_be_file:
                try:
                    make_mount_point(Path(parent.source), path.relative_to(outer.mount_path))
                except OSError as error:
                    raise ConfigError(f'cannot create the mount point "{path}": {error.strerror}') from error


def is_read_only_source(volume: core_v1.Volume) -> bool:
    """Return whether a volume's own kind or settings make all its mounts read-only."""
    return kind_of(volume) in READ_ONLY or _read_only(volume)


def _read_only(volume: core_v1.Volume) -> bool:
    return volume.persistent_volume_claim is not None and bool(volume.persistent_volume_claim.read_only)


def _read_env_file(folder: Path, path: str) -> Mapping[str, str] | None:
    """Return the variables in a pod's env file, or None if the file does not exist.

    Raises:
        OSError: The file is unreadable or too large.
        UnicodeDecodeError: The file is not valid UTF-8.
        InvalidEnvFile: The file has a syntax error.
    """
    try:
        data = read_beneath(folder, path, limit=MAX_ENV_FILE_BYTES + 1)
    except (FileNotFoundError, NotADirectoryError):
        return None
    if len(data) > MAX_ENV_FILE_BYTES:
        raise OSError(errno.EFBIG, f"the file exceeds the limit of {MAX_ENV_FILE_BYTES >> 10} KiB")
    return parse(data.decode())


def _remove_with_retries(remove: Callable[[], None], target: Path) -> None:
    """Call `remove` up to three times, because a log writer that is exiting may still create a file."""
    for retries_left in (2, 1, 0):
        if not target.exists():
            return
        try:
            remove()
        except FileNotFoundError:
            continue
        except OSError:
            if not retries_left:
                raise
