"""Images mounted on the host, for a look at their users, and for image volumes with a subPath."""

import asyncio
import os
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from edgekube.lib.filesystem.beneath import open_beneath
from edgekube.lib.filesystem.mounts import mount_overlay, unmount
from edgekube.runtime.base import InvalidContainerSpec
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.podman.client import PodmanClientPool
from edgekube.runtime.podman.errors import port_error
from edgekube.runtime.podman.images.users import Account, account_of
from edgekube.runtime.spec import ContainerSpec, Mount

KNOWN_ACCOUNTS = 256


class ImageMounts:
    """Mounts images below `folder` (on a tmpfs); each stays mounted until the image is removed."""

    def __init__(self, podman: PodmanClientPool, folder: Path) -> None:
        self._podman = podman
        self._folder = folder
        self._accounts: dict[tuple[str, str], Account] = {}
        """By image id and user; without a home if the image sets HOME."""

    async def resolve(self, spec: ContainerSpec) -> ContainerSpec:
        """Add HOME and the login group, and replace mounts of parts of images by bind mounts; raises InvalidContainerSpec, ImageNotFound."""
        account = await self._account(spec)
        security = spec.security
        if security.prefers_login_group and account.gid:
            security = replace(security, user=f"{security.user.partition(':')[0]}:{account.gid}")
        spec = replace(
            spec, security=security, env={"HOME": account.home, **spec.env} if account.home else spec.env
        )
        if not any(mount.sub_path for mount in spec.mounts):
            return spec
        found = [await self._bind_mount(mount) if mount.sub_path else mount for mount in spec.mounts]
        return replace(spec, mounts=tuple(found))

    async def _account(self, spec: ContainerSpec) -> Account:
        user = spec.security.user
        if (known := self._accounts.get((spec.image_id, user))) is not None:
            return known
        try:
            item = await self._podman.call(
                lambda client: client.images.get(spec.image_id or spec.image).attrs
            )
            if item["GraphDriver"]["Name"] != "overlay":
                return Account("")  # Somebody else's podman.
            found = await asyncio.to_thread(
                self._read_account, item["GraphDriver"]["Data"], user or item["User"]
            )
        except EngineApiError as error:
            raise port_error(error, spec.name) from error
        except OSError as error:
            raise InvalidContainerSpec(f'image "{spec.image}": {error.strerror}') from error
        if len(self._accounts) >= KNOWN_ACCOUNTS:
            self._accounts.clear()
        has_own = any(entry.startswith("HOME=") for entry in item["Config"].get("Env") or ())
        return self._accounts.setdefault((item["Id"], user), found._replace(home="") if has_own else found)

    def _read_account(self, layers: Mapping[str, str], user: str) -> Account:
        folders = _folders(layers)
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
            root = await asyncio.to_thread(self._mounted, item["Id"], item["GraphDriver"]["Data"])
        except (EngineApiError, OSError, KeyError) as error:
            raise InvalidContainerSpec(f'image volume "{mount.source}": {error}') from error
        try:
            path = await asyncio.to_thread(_part, root, mount.sub_path)
        except OSError as error:
            raise InvalidContainerSpec(
                f'image volume "{mount.source}": subPath "{mount.sub_path}" does not exist'
            ) from error
        return Mount(source=str(path), target=mount.target, read_only=True)

    def _mounted(self, identity: str, layers: Mapping[str, str]) -> Path:
        folders = _folders(layers)
        if len(folders) == 1:
            return Path(folders[0])
        mount_overlay(self._folder / identity, folders)
        return self._folder / identity

    async def unmount_removed(self) -> None:
        """Unmount images that no longer exist."""
        for path in self._folder.glob("*"):
            if not await self._podman.call(partial(_exists, path.name)):
                await asyncio.to_thread(unmount, path)
                path.rmdir()


def _folders(layers: Mapping[str, str]) -> list[str]:
    """Return an image's layers, the topmost first."""
    return [layers["UpperDir"], *filter(None, layers.get("LowerDir", "").split(":"))]


def _exists(image: str, client: Any) -> bool:
    return bool(client.images.exists(image))


def _part(root: Path, sub_path: str) -> Path:
    """Return what a path in an image leads to, however its maker has linked it; raises OSError. Nobody changes it later."""
    found = open_beneath(root, sub_path)
    try:
        return Path(f"/proc/self/fd/{found}").readlink()
    finally:
        os.close(found)
