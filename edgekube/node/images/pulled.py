"""
Which images came from a registry, and with whose credentials (KEP-2535, KubeletEnsureSecretPulledImages).

An image that is there is not everybody's: who names it must have been able to pull it, by a login that did, or by
none. Images that the agent did not pull (`podman pull` by hand) are for all pods, as the kubelet's default
NeverVerifyPreloadedImages has it. Kept on disk; logins as salted hashes. A pull that changes nothing writes nothing.
"""

import asyncio
import hashlib
import logging
import secrets
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from edgekube.lib.clock import Clock
from edgekube.lib.filesystem.files import write_atomic
from edgekube.runtime.base import ImageInfo, RegistryCredentials
from edgekube.runtime.registry.reference import parse_reference

log = logging.getLogger(__name__)

REMEMBERED_HASHES = 64
"""Logins whose hash is kept in memory: making one takes 10 to 100 ms, so that a stolen file is no list of passwords."""


@dataclass(frozen=True, slots=True)
class PullLogin:
    """Credentials for a registry and the uid of the Secret they are from."""

    credentials: RegistryCredentials
    secret: str = ""


class RepositoryAccess(msgspec.Struct, frozen=True):
    """Who may use an image by the name of one repository."""

    anyone: bool = False
    """Pulled without a pod's credentials."""
    logins: frozenset[str] = frozenset()
    """Hashes of logins that pulled it."""
    secrets: frozenset[str] = frozenset()
    """Uids of their Secrets: a rotated password needs no new pull, as in Kubernetes."""


class PulledImage(msgspec.Struct, frozen=True):
    """One image: when it was pulled first (Unix seconds), and who may use it, by repository."""

    time: float
    access: dict[str, RepositoryAccess] = {}


class _Records(msgspec.Struct):
    """The file."""

    salt: str
    images: dict[str, PulledImage] = {}
    names: set[str] = set()
    """Names that were ever pulled: an image of that name without a record is of a pull that a crash cut off."""
    preloaded: dict[str, str] = {}
    """Ids of the images that such names stood for before their first pull, and that were for all."""


class PulledImages:
    """The records of one node; a file that cannot be read makes every image be asked for again."""

    def __init__(self, path: Path, clock: Clock) -> None:
        self._path = path
        self._clock = clock
        self._writing = asyncio.Lock()
        self._pulling: set[str] = set()
        self._hashes: dict[RegistryCredentials, str] = {}
        self._damaged = False
        self._records = self._load()

    def __contains__(self, image: str) -> bool:
        return image in self._records.images

    def at(self, image: str) -> float | None:
        """Return when the image of that id was pulled; None when it was not."""
        found = self._records.images.get(image)
        return found.time if found else None

    async def may_use(self, image: str, identity: str, logins: Sequence[PullLogin]) -> bool:
        """Return whether a pod with these credentials may use the local image with this ID under the name `image`."""
        reference = parse_reference(image)
        record = self._records.images.get(identity)
        if self._records.preloaded.get(reference.exact) == identity:
            return True
        if record is None:
            return not self._damaged and reference.exact not in self._records.names
        access = record.access.get(reference.repository)
        if access is None:
            return False
        if access.anyone or any(login.secret in access.secrets for login in logins if login.secret):
            return True
        return any([await self._hash(login.credentials) in access.logins for login in logins])

    async def begin(self, image: str, *, public: ImageInfo | None = None) -> None:
        """
        Note that an image is about to be pulled, before anything of it is there; raises OSError.

        `public` is an image of that name that is there for all pods: it stays so, however the pull ends.
        """
        name = parse_reference(image).exact
        self._pulling.add(name)
        if name not in self._records.names:
            if public is not None and self._is_preloaded(public, name):
                self._records.preloaded[name] = public.id
            self._records.names.add(name)
            try:
                await self._write()
            except OSError:
                self._records.names.discard(name)
                raise

    async def add(self, image: str, identity: str, login: PullLogin | None) -> None:
        """Note by whom an image was pulled; a full disk makes the next agent ask the registry again."""
        reference = parse_reference(image)
        identity = identity.removeprefix("sha256:")
        self._pulling.discard(reference.exact)
        record = self._records.images.get(identity) or PulledImage(float(int(self._clock())))
        access = record.access.get(reference.repository, RepositoryAccess())
        if login is None:
            access = msgspec.structs.replace(access, anyone=True)
        else:
            access = msgspec.structs.replace(
                access,
                logins=access.logins | {await self._hash(login.credentials)},
                secrets=access.secrets | {login.secret} - {""},
            )
        fresh = PulledImage(record.time, record.access | {reference.repository: access})
        if self._records.images.get(identity) != fresh:
            self._records.images[identity] = fresh
            await self._try_write()

    async def keep(self, images: Iterable[ImageInfo]) -> None:
        """Forget all images but these."""
        images = tuple(images)
        here = {image.id for image in images}
        names = {parse_reference(name).exact for image in images for name in (*image.names, *image.digests)}
        gone = self._records.images.keys() - here
        stale = self._records.names - names - self._pulling
        if gone or stale:
            self._records.names -= stale
            self._records.preloaded = {
                name: one for name, one in self._records.preloaded.items() if one in here
            }
            for identity in gone:
                del self._records.images[identity]
            await self._try_write()

    def _is_preloaded(self, image: ImageInfo, name: str) -> bool:
        """Tell it from one that a pull by another name has brought and not recorded yet: a digest names that, too."""
        tags, digests = (
            {parse_reference(one).exact for one in some} for some in (image.names, image.digests)
        )
        pulled = (tags | digests) & self._records.names
        return name in tags - digests or all(self._records.preloaded.get(one) == image.id for one in pulled)

    async def _hash(self, login: RegistryCredentials) -> str:
        known = self._hashes.get(login)
        if known is None:
            text = f"{login.username}:{login.password}".encode()
            salt = bytes.fromhex(self._records.salt)
            made = await asyncio.to_thread(hashlib.scrypt, text, salt=salt, n=1 << 12, r=8, p=1, dklen=16)
            known = self._hashes[login] = made.hex()
            if len(self._hashes) > REMEMBERED_HASHES:
                del self._hashes[next(iter(self._hashes))]
        return known

    def _load(self) -> _Records:
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=_Records)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as error:
            log.error("%s: %s; images are asked for at their registries again", self._path, error)  # noqa: TRY400 - expected
            self._damaged = True
        return _Records(secrets.token_hex(16))

    async def _try_write(self) -> None:
        try:
            await self._write()
        except OSError as error:
            log.warning("%s: %s", self._path, error.strerror)

    async def _write(self) -> None:
        async with self._writing:
            data = msgspec.json.encode(self._records, order="deterministic")
            await asyncio.to_thread(write_atomic, self._path, data)
