"""Mounts images on the host, to read their user accounts and to provide image volumes with a subPath."""

import asyncio
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from edgekube.host.runtime.base import InvalidContainerSpec
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.podman.client import PodmanClientPool
from edgekube.host.runtime.podman.errors import to_runtime_error
from edgekube.host.runtime.podman.images.users import Account, account_of
from edgekube.host.runtime.podman.translate import PODMAN_VARIABLES
from edgekube.host.runtime.spec import ContainerSpec, Mount
from edgekube.lib.filesystem.beneath import open_beneath
from edgekube.lib.filesystem.files import closing_descriptor
from edgekube.lib.filesystem.mounts import mount_overlay, unmount
from edgekube.lib.json_types import JsonObject

MAX_CACHED_ACCOUNTS = 256
DEFAULTED_VARIABLES = ("HOME", "HOSTNAME", *PODMAN_VARIABLES)
"""The environment variables that this backend sets or removes, unless the image or the pod sets them."""
MAX_VALUE_LENGTH = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageDefaults:
    """The image's USER, its values of DEFAULTED_VARIABLES, and the account of the container's user."""

    user: str
    env: Mapping[str, str]
    account: Account
    volume_count: int = 0


def volume_count(item: JsonObject) -> int:
    """Return the number of volumes that an image declares, given its inspect response."""
    return len(item["Config"].get("Volumes") or ())


def image_defaults(item: JsonObject, account: Account) -> ImageDefaults:
    """Extract the defaults from the response of GET /images/{name}/json."""
    entries = (entry.partition("=") for entry in item["Config"].get("Env") or ())
    env = {name: value[:MAX_VALUE_LENGTH] for name, _, value in entries if name in DEFAULTED_VARIABLES}
    return ImageDefaults(user=item["User"], env=env, account=account, volume_count=volume_count(item))


def with_image_defaults(spec: ContainerSpec, image: ImageDefaults) -> ContainerSpec:
    """Return the spec with an explicit user, all groups and the default environment, as containerd does."""
    account = image.account
    security = spec.security
    # Without an explicit user, podman omits the primary group from the supplementary groups.
    user = security.user or image.user or "0"
    if security.prefers_login_group and account.gid:
        user = f"{user.partition(':')[0]}:{account.gid}"
    # Podman ignores /etc/group if the user has an explicit group.
    groups = (*security.groups, *(account.groups if security.has_image_groups else ()))
    defaults = {"HOME": account.home, "HOSTNAME": spec.hostname, "TERM": "xterm" if spec.tty else ""}
    return replace(
        spec,
        security=replace(security, user=user, groups=groups),
        env={**{name: value for name, value in defaults.items() if value}, **image.env, **spec.env},
    )


class ImageMounts:
    """Mounts images below `folder`, which is on a tmpfs. A mount stays until its image is removed."""

    def __init__(self, podman: PodmanClientPool, folder: Path) -> None:
        self._podman = podman
        self._folder = folder
        self._accounts: dict[tuple[str, str], ImageDefaults] = {}
        """A cache of accounts and related settings, by image ID and user."""

    async def resolve(self, spec: ContainerSpec) -> ContainerSpec:
        """Return the spec with the settings that depend on the contents of images filled in.

        This adds the default environment and groups, and turns image volumes with a subPath into bind mounts.

        Raises:
            InvalidContainerSpec: An image cannot be read, or a subPath does not exist.
            ImageNotFound: The container's image is not on the node.
        """
        spec = with_image_defaults(spec, await self._image_defaults(spec))
        if not any(mount.sub_path for mount in spec.mounts):
            return spec
        found = [await self._bind_mount(mount) if mount.sub_path else mount for mount in spec.mounts]
        return replace(spec, mounts=tuple(found))

    async def count_volumes(self, image: str) -> int:
        """Return the number of volumes that an image declares, or 0 if podman cannot read the image."""
        for (image_id, _), defaults in self._accounts.items():
            if image_id == image:
                return defaults.volume_count
        try:
            return volume_count(await self._podman.call(lambda client: client.images.get(image).attrs))
        except EngineApiError:
            return 0

    async def _image_defaults(self, spec: ContainerSpec) -> ImageDefaults:
        user = spec.security.user
        if (cached := self._accounts.get((spec.image_id, user))) is not None:
            return cached
        try:
            item = await self._podman.call(
                lambda client: client.images.get(spec.image_id or spec.image).attrs
            )
            if item["GraphDriver"]["Name"] != "overlay":
                return image_defaults(item, Account(""))  # This podman is managed externally.
            found = await asyncio.to_thread(
                self._read_account, item["GraphDriver"]["Data"], user or item["User"]
            )
        except EngineApiError as error:
            raise to_runtime_error(error, spec.name) from error
        except OSError as error:
            raise InvalidContainerSpec(
                f'cannot read the user accounts of image "{spec.image}": {error.strerror}'
            ) from error
        if len(self._accounts) >= MAX_CACHED_ACCOUNTS:
            self._accounts.clear()
        return self._accounts.setdefault((item["Id"], user), image_defaults(item, found))

    def _read_account(self, layers: Mapping[str, str], user: str) -> Account:
        folders = _layer_folders(layers)
        if len(folders) == 1:
            return account_of(Path(folders[0]), user)
        root = Path(tempfile.mkdtemp(dir=self._folder.parent, prefix="image-"))
        try:
            mount_overlay(root, folders)
            return account_of(root, user)
        finally:
            unmount(root)
            root.rmdir()

    async def _bind_mount(self, mount: Mount) -> Mount:
        try:
            item = await self._podman.call(lambda client: client.images.get(mount.source).attrs)
            root = await asyncio.to_thread(self._ensure_mounted, item["Id"], item["GraphDriver"]["Data"])
        except (EngineApiError, OSError, KeyError) as error:
            raise InvalidContainerSpec(f'image volume "{mount.source}": {error}') from error
        try:
            path = await asyncio.to_thread(_resolve_sub_path, root, mount.sub_path)
        except OSError as error:
            raise InvalidContainerSpec(
                f'image volume "{mount.source}": subPath "{mount.sub_path}" does not exist'
            ) from error
        return Mount(source=str(path), target=mount.target, read_only=True)

    def _ensure_mounted(self, image_id: str, layers: Mapping[str, str]) -> Path:
        folders = _layer_folders(layers)
        if len(folders) == 1:
            return Path(folders[0])
        mount_overlay(self._folder / image_id, folders)
        return self._folder / image_id

    async def forget_removed(self) -> None:
        """Unmount images that no longer exist, and forget the accounts that were read from them."""
        self._accounts.clear()
        for path in self._folder.glob("*"):
            if not await self._podman.call(partial(_exists, path.name)):
                await asyncio.to_thread(unmount, path)
                path.rmdir()


def _layer_folders(layers: Mapping[str, str]) -> list[str]:
    """Return the directories of an image's layers, starting with the top layer."""
    return [layers["UpperDir"], *filter(None, layers.get("LowerDir", "").split(":"))]


def _exists(image: str, client: Any) -> bool:
    return bool(client.images.exists(image))


def _resolve_sub_path(root: Path, sub_path: str) -> Path:
    """Resolve a path in an image without letting symbolic links escape it. Raise OSError on failure.

    The result stays valid, because an image's files never change.
    """
    with closing_descriptor(open_beneath(root, sub_path)) as found:
        return Path(f"/proc/self/fd/{found}").readlink()
