"""Write the files that `etc` generates for pods, and read the node's files on which they depend."""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.volumes import etc
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFiles:
    """The contents of the node's files for name resolution. A missing or unreadable file is ""."""

    resolv_conf: str
    upstream_resolv_confs: tuple[str, ...]
    hosts: str


def read_host_files(config: KubeletConfig) -> HostFiles:
    """Read the node's files for name resolution."""
    return HostFiles(
        resolv_conf=_read(config.resolv_conf) or "",
        upstream_resolv_confs=tuple(_read(path) or "" for path in config.upstream_resolv_confs),
        hosts=_read(config.hosts_file) or "",
    )


class EtcFiles:
    """Maintains /etc/hosts, /etc/hostname and /etc/resolv.conf of all pods.

    All pods get their files from the same `HostFiles`, so no pod can miss a change.
    """

    def __init__(self, config: KubeletConfig) -> None:
        self._config = config
        self._host = read_host_files(config)
        self._written: dict[str, dict[str, str]] = {}
        """The text that was last written to each file, by pod UID and file name."""

    def write(self, pod: core_v1.Pod, addresses: str, *, is_refresh: bool) -> None:
        """Create or correct a pod's files.

        Args:
            addresses: The pod's IP addresses, separated by commas.
            is_refresh: Whether to keep what a container, such as a VPN client, has written to a file whose
                generated text has not changed.
        """
        written = self._written.setdefault(pod.metadata.uid, {})
        for name, text in self._texts(pod, addresses, host=self._host).items():
            path = PodFolder.of(self._config.pods_dir, pod).etc(name)
            if not (is_refresh and written.get(name) == text and path.exists()):
                path.parent.mkdir(parents=True, exist_ok=True)
                _write_in_place(path, text)
                written[name] = text

    def forget(self, uid: str) -> None:
        """Discard the record of a pod's files."""
        self._written.pop(uid, None)

    def set_host_files(self, host: HostFiles, pods: Iterable[core_v1.Pod]) -> list[core_v1.Pod]:
        """Update those existing files of `pods` that a change of the node's files affects.

        This is independent of the pods' volumes, whose refresh can fail or hang while the network changes.

        Returns:
            The pods whose files could not be written.
        """
        previous = self._host
        self._host = host
        failed = []
        for pod in pods:
            # No file contains both the pod's addresses and something from the node's files.
            before = self._texts(pod, "", host=previous)
            try:
                for name, text in self._texts(pod, "", host=host).items():
                    path = PodFolder.of(self._config.pods_dir, pod).etc(name)
                    if text != before[name] and path.exists():
                        _write_in_place(path, text)
                        self._written.get(pod.metadata.uid, {})[name] = text
            except OSError:
                self.forget(pod.metadata.uid)
                failed.append(pod)
        return failed

    def _texts(self, pod: core_v1.Pod, addresses: str, *, host: HostFiles) -> dict[str, str]:
        config = self._config
        return {
            "hosts": etc.hosts(pod, addresses, config, node_hosts=host.hosts),
            "hostname": etc.kernel_hostname(pod, config) + "\n",
            "resolv.conf": etc.resolv_conf(
                pod, config, host.resolv_conf, upstream_files=host.upstream_resolv_confs
            ),
        }


def _write_in_place(path: Path, text: str) -> None:
    """Give a file the contents `text` and keep its inode, of which containers have a bind mount."""
    data = text.encode()
    # Limit the read, because a container may have written gigabytes to the file.
    if _read(path, limit=len(data) + 1) != text:
        # Truncate last, so that a resolver never reads an empty file.
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            file.write(data)
            file.truncate()


def _read(path: Path, *, limit: int = -1) -> str | None:
    try:
        with open(path, "rb", opener=_open_without_atime) as file:
            return file.read(limit).decode(errors="replace")
    except OSError:
        return None


def _open_without_atime(path: str, flags: int) -> int:
    """Open a file without updating its access time, which would cause a write to the SD card."""
    try:
        return os.open(path, flags | os.O_NOATIME)
    except PermissionError:  # Only the file's owner and root may use O_NOATIME.
        return os.open(path, flags)
