"""Record which images were pulled from a registry, and with which credentials.

This implements KEP-2535 (KubeletEnsureSecretPulledImages). A pod may use a local image only if it was pulled
anonymously or with credentials that the pod also has. All pods may use images that the agent did not pull,
for example after a manual `podman pull`. This matches the kubelet's default policy,
NeverVerifyPreloadedImages.

The records are stored on disk, with credentials as salted hashes. A pull that changes nothing causes no
write.
"""

import asyncio
import hashlib
import logging
import secrets
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import msgspec

from edgekube.host.runtime.base import ImageInfo, RegistryCredentials
from edgekube.lib.clock import Clock
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.oci.reference import is_temporary_name, parse_reference

log = logging.getLogger(__name__)

LATE_PULL_SECONDS = 600.0
"""The time for which an image may still arrive after its pull has failed or was canceled."""
MAX_CACHED_HASHES = 64
"""The number of credential hashes that are cached in memory.

Hashing deliberately takes 10 to 100 ms, so that a stolen file does not reveal passwords.
"""
MAX_CREDENTIALS = 32
"""The number of hashes, and of Secret UIDs, that each namespace may add to an image in one repository.

A shared limit would let one namespace remove the records that another one needs to start pods offline.
"""


@dataclass(frozen=True, slots=True)
class PullLogin:
    """Registry credentials, and the UID of the Secret that contains them."""

    credentials: RegistryCredentials
    secret: str = ""


class RepositoryAccess(msgspec.Struct, frozen=True):
    """The credentials that allow a pod to use a pulled image under one repository name."""

    anyone: bool = False
    """Whether the image was pulled without pod credentials, so that every pod may use it."""
    login_hashes: dict[str, tuple[str, ...]] = {}
    """The hashes of the credentials that pulled the image, by namespace and newest first."""
    secret_uids: dict[str, tuple[str, ...]] = {}
    """The UIDs of the Secrets that held these credentials, by namespace and newest first.

    As in Kubernetes, rotating a password does not require a new pull.
    """
    digests: tuple[str, ...] = ()
    """The registry's digests for the image, newest first. The runtime drops them when the tag moves."""


class PulledImage(msgspec.Struct, frozen=True):
    """The record of a pulled image, with the time of its first pull in Unix seconds.

    `access` maps each repository name to the credentials that may use the image.
    """

    time: float
    access: dict[str, RepositoryAccess] = {}
    prepared_for: frozenset[str] = frozenset()
    """The namespaces for whose updates the image was downloaded in advance."""
    counted_for: frozenset[str] = frozenset()
    """The namespaces toward whose shares of the node's memory the image counts."""


class _Records(msgspec.Struct):
    """The contents of the file that records image pulls."""

    salt: str
    images: dict[str, PulledImage] = {}
    names: set[str] = set()
    """All names for which a pull was started.

    If such an image has no record, a crash interrupted its pull.
    """
    preloaded: dict[str, str] = {}
    """The IDs of the preloaded public images that these names referred to before their first pull."""
    is_incomplete: bool = False
    """Whether earlier records were lost, so that an image without a record may be private."""


def _with_newest(
    values: dict[str, tuple[str, ...]], namespace: str, value: str
) -> dict[str, tuple[str, ...]]:
    """Add a value to those of a namespace, unless it is empty or known. Drop the oldest one at the limit."""
    known = values.get(namespace, ())
    if not value or value in known:
        return values
    return values | {namespace: (value, *known)[:MAX_CREDENTIALS]}


class PulledImages:
    """Records which images this node has pulled, and with which credentials.

    If both copies of these records are damaged, access to every image is verified with its registry again.
    """

    def __init__(self, path: Path, clock: Clock) -> None:
        self._file = StateFile(path, _Records, is_mirrored=True)
        self._clock = clock
        self._writing = asyncio.Lock()
        self._is_unsaved = False
        self._pulling: Counter[str] = Counter()
        """The number of running pulls of each name."""
        self._expected_until: dict[str, float] = {}
        """The time on the loop's clock until which the image of an ended pull may still arrive, by name."""
        self._hashes: dict[RegistryCredentials, str] = {}
        self._records = self._file.load() or _Records(
            secrets.token_hex(16), is_incomplete=self._file.was_damaged
        )

    def __contains__(self, image: str) -> bool:
        return image in self._records.images

    def at(self, image: str) -> float | None:
        """Return when the image with this ID was pulled, or None if the agent did not pull it."""
        found = self._records.images.get(image)
        return found.time if found else None

    def digests_of(self, image: str, identity: str) -> tuple[str, ...]:
        """Return the digests that the image with this ID had in the repository of `image`, newest first."""
        record = self._records.images.get(identity)
        access = record.access.get(parse_reference(image).repository) if record else None
        return access.digests if access else ()

    def ids_of(self, image: str, digest: str) -> list[str]:
        """Return the IDs of the images that were pulled from the repository of `image` with this digest."""
        return [each for each in self._records.images if digest in self.digests_of(image, each)]

    def all_digests(self, identity: str) -> dict[str, tuple[str, ...]]:
        """Return the digests of the image with this ID by repository, newest first."""
        record = self._records.images.get(identity)
        return {name: access.digests for name, access in record.access.items()} if record else {}

    def has_pulled_name(self, name: str, identity: str) -> bool:
        """Return whether the image with this ID has received a full name from a pull, and in no other way."""
        return name in self._records.names and self._records.preloaded.get(name) != identity

    async def forget_digests(self, identity: str, removed: Collection[str]) -> None:
        """Delete an image's `REPOSITORY@DIGEST` names, and the access to repositories left without one."""
        if (record := self._records.images.get(identity)) is None:
            return
        remaining = {}
        for repository, access in record.access.items():
            digests = tuple(each for each in access.digests if f"{repository}@{each}" not in removed)
            if digests or not access.digests:
                remaining[repository] = msgspec.structs.replace(access, digests=digests)
        if remaining != record.access:
            self._records.images[identity] = msgspec.structs.replace(record, access=remaining)
            await self._try_write()

    def never_pulled(self) -> set[str]:
        """Return the names of the preloaded images that were also pulled, but only under other names."""
        return self._records.preloaded.keys() - self._records.names

    def counted_for(self) -> dict[str, frozenset[str]]:
        """Return the namespaces toward whose shares of memory each pulled image counts, by image ID."""
        return {identity: record.counted_for for identity, record in self._records.images.items()}

    async def count_for(self, namespaces: Mapping[str, frozenset[str]]) -> None:
        """Replace the result of `counted_for` for some pulled images."""
        changed = {
            identity: msgspec.structs.replace(record, counted_for=namespaces[identity])
            for identity, record in self._records.images.items()
            if identity in namespaces and namespaces[identity] != record.counted_for
        }
        if changed:
            self._records.images |= changed
            await self._try_write()

    def is_prepared(self, identity: str, namespace: str) -> bool:
        """Return whether an image was downloaded in advance for an update in a namespace."""
        return identity in self and namespace in self._records.images[identity].prepared_for

    async def mark_prepared(self, identity: str, namespace: str) -> None:
        """Record that an image was downloaded in advance for an update in a namespace."""
        record = self._records.images.get(identity)
        if record is not None and namespace not in record.prepared_for:
            namespaces = record.prepared_for | {namespace}
            self._records.images[identity] = msgspec.structs.replace(record, prepared_for=namespaces)
            await self._try_write()

    async def may_use(self, image: str, identity: str, logins: Sequence[PullLogin]) -> bool:
        """Return whether a pod may use a local image without pulling it again.

        Args:
            image: The name by which the pod refers to the image.
            identity: The ID of the local image.
            logins: The pod's credentials for the image's registry.
        """
        reference = parse_reference(image)
        record = self._records.images.get(identity)
        if self._records.preloaded.get(reference.exact) == identity:
            return True
        if record is None:
            return not self._records.is_incomplete and reference.exact not in self._records.names
        access = record.access.get(reference.repository)
        if access is None:
            return False
        secret_uids = set(chain.from_iterable(access.secret_uids.values()))
        if access.anyone or any(login.secret in secret_uids for login in logins):
            return True
        hashes = set(chain.from_iterable(access.login_hashes.values()))
        return any([await self._hash(login.credentials) in hashes for login in logins])

    async def begin(self, image: str, *, public: ImageInfo | None = None) -> None:
        """Record that a pull is about to start. Call this before any data is downloaded, and `end` afterward.

        Args:
            image: The name of the image.
            public: A local image with this name that all pods may use. It stays public regardless of how the
                pull ends.

        Raises:
            OSError: The records cannot be written.
        """
        name = parse_reference(image).exact
        self._pulling[name] += 1
        if name not in self._records.names:
            if public is not None and self._is_preloaded(public):
                self._records.preloaded[name] = public.id
            self._records.names.add(name)
            try:
                await self._write()
            except OSError:
                self._records.names.discard(name)
                raise

    async def add(
        self,
        image: str,
        identity: str,
        login: PullLogin | None,
        *,
        digests: Iterable[str] = (),
        names: Iterable[str] = (),
        namespace: str = "",
    ) -> None:
        """Record a successful pull and the credentials that it used.

        If the disk is full, the record stays in memory, and `keep` writes it later.

        Args:
            image: The name that was pulled.
            identity: The ID of the pulled image.
            login: The credentials, or None for an anonymous pull.
            digests: The repository digests that the runtime reports for the image.
            names: All tags of the image. Those that the agent has never pulled stay usable for all pods.
            namespace: The namespace for which the image was pulled.
        """
        reference = parse_reference(image)
        identity = identity.removeprefix("sha256:")
        if identity not in self and not self._records.is_incomplete:
            others = {parse_reference(name).exact for name in names if not is_temporary_name(name)}
            self._records.preloaded |= dict.fromkeys(
                others - self._records.names - {reference.exact}, identity
            )
        record = self._records.images.get(identity) or PulledImage(float(int(self._clock())))
        access = record.access.get(reference.repository, RepositoryAccess())
        if login is None:
            access = msgspec.structs.replace(access, anyone=True)
        else:
            access = msgspec.structs.replace(
                access,
                login_hashes=_with_newest(
                    access.login_hashes, namespace, await self._hash(login.credentials)
                ),
                secret_uids=_with_newest(access.secret_uids, namespace, login.secret),
            )
        found = (reference, *map(parse_reference, digests))
        own = dict.fromkeys(each.digest for each in found if each.repository == reference.repository)
        added = (digest for digest in own if digest and digest not in access.digests)
        access = msgspec.structs.replace(access, digests=(*added, *access.digests))
        updated = msgspec.structs.replace(
            record,
            access=record.access | {reference.repository: access},
            counted_for=record.counted_for | {namespace},
        )
        if self._records.images.get(identity) != updated:
            self._records.images[identity] = updated
            await self._try_write()

    def end(self, image: str) -> None:
        """Record that a pull is over. If its image does not arrive, `keep` later deletes its name."""
        name = parse_reference(image).exact
        self._pulling -= Counter([name])
        self._expected_until[name] = asyncio.get_running_loop().time() + LATE_PULL_SECONDS

    async def keep(self, images: Iterable[ImageInfo]) -> None:
        """Delete the pull records of all images except the given images, and repeat a failed write."""
        images = tuple(images)
        present_ids = {image.id for image in images}
        names = {parse_reference(name).exact for image in images for name in (*image.names, *image.digests)}
        removed_ids = self._records.images.keys() - present_ids
        now = asyncio.get_running_loop().time()
        self._expected_until = {name: until for name, until in self._expected_until.items() if until > now}
        stale = self._records.names - names - self._pulling.keys() - self._expected_until.keys()
        if removed_ids or stale or self._is_unsaved:
            self._records.names -= stale
            self._records.preloaded = {
                name: image_id
                for name, image_id in self._records.preloaded.items()
                if image_id in present_ids
            }
            for identity in removed_ids:
                del self._records.images[identity]
            await self._try_write()

    def is_unrecorded_pull(self, image: ImageInfo) -> bool:
        """Return whether an image comes from a running or interrupted pull, so that no pod may use it yet.

        The result does not depend on the name in a pod, which can also be the image's ID or digest.
        """
        return image.id not in self and not self._is_preloaded(image)

    def _is_preloaded(self, image: ImageInfo) -> bool:
        """Return whether a local image was added to the node by other means than a pull by the agent."""
        tags, digests = (
            {parse_reference(each).exact for each in references if not is_temporary_name(each)}
            for references in (image.names, image.digests)
        )
        if tags - digests - self._records.names or image.id in self._records.preloaded.values():
            return True
        return not image.is_pulled and self._records.names.isdisjoint(tags | digests)

    async def _hash(self, login: RegistryCredentials) -> str:
        digest = self._hashes.get(login)
        if digest is None:
            text = f"{login.username}:{login.password}".encode()
            salt = bytes.fromhex(self._records.salt)
            derived_key = await asyncio.to_thread(
                hashlib.scrypt, text, salt=salt, n=1 << 12, r=8, p=1, dklen=16
            )
            digest = self._hashes[login] = derived_key.hex()
            if len(self._hashes) > MAX_CACHED_HASHES:
                del self._hashes[next(iter(self._hashes))]
        return digest

    async def _try_write(self) -> None:
        self._is_unsaved = False
        try:
            await self._write()
        except OSError as error:
            self._is_unsaved = True
            log.warning("%s: %s", self._file.path, error.strerror)

    async def _write(self) -> None:
        async with self._writing:
            await asyncio.to_thread(self._file.write, self._file.encode(self._records))
