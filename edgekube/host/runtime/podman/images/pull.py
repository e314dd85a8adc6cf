"""Pulls images with podman through a local pull-through registry that resumes interrupted downloads."""

import asyncio
import base64
import hashlib
import logging
import math
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec

from edgekube.api.edge.pushed_images import PUSHED_HOST
from edgekube.host.runtime.base import (
    ImageInfo,
    ImagePullError,
    InvalidImage,
    NoMemoryForImage,
    PullTooLarge,
    RegistryCredentials,
    RegistryUnavailable,
)
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.engine.messages import pull_error
from edgekube.host.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.host.runtime.podman.images.inventory import ImageInventory
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.images.staging import store_image
from edgekube.host.runtime.podman.images.worker import Work, run_in_worker
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.registry.blobs import DamagedBlob, remove_older_than
from edgekube.host.runtime.registry.client import RegistryClient, RegistryConnectionError, RegistryRefusal
from edgekube.host.runtime.registry.configuration import (
    RegistryEndpoint,
    read_registries_conf,
    registry_endpoints,
    stored_credentials,
)
from edgekube.host.runtime.registry.http_proxy import ProxySettings
from edgekube.host.runtime.registry.lan import Lan
from edgekube.host.runtime.registry.layer_exchange import LayerExchange
from edgekube.host.runtime.registry.pull_through import PullThroughRegistry
from edgekube.host.runtime.registry.rate_limits import RateLimits
from edgekube.host.runtime.registry.registries_yaml import configured_endpoints
from edgekube.host.runtime.registry.resolution import ResolvedImage, resolve
from edgekube.host.runtime.registry.signature_policy import ACCEPT, POLICY_FILE, REJECT, read_policy
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.json_types import JsonObject
from edgekube.lib.oci.reference import (
    DIGEST_TAG_PREFIX,
    ImageReference,
    is_local_registry,
    is_temporary_name,
    parse_reference,
)

log = logging.getLogger(__name__)

PULL_STALL_SECONDS = 600.0
"""The time that a pull may run without progress. Podman reports nothing while it downloads a layer."""
STALL_CHECK_SECONDS = 10.0
MAX_WARNINGS = 64


class ImagePuller:
    """Pulls images into podman's storage.

    If `storage` is None, pushed images are pulled without deltas.
    """

    def __init__(
        self,
        podman: PodmanClientPool,
        options: PullOptions,
        *,
        storage: StoragePaths | None,
        inventory: ImageInventory,
    ) -> None:
        self._podman = podman
        self._options = options
        self._storage = storage
        self._inventory = inventory
        self._exchange = (
            _open_exchange(options.lan, options.downloads) if options.lan and options.downloads else None
        )
        self._active_pulls = 0
        self._rate_limits = RateLimits()
        self._warnings: set[str] = set()

    async def pull(
        self,
        image: str,
        credentials: RegistryCredentials | None,
        *,
        max_bytes: int | None = None,
        on_fallback: Callable[[str], None] = lambda _: None,
        local: ImageInfo | None = None,
    ) -> str:
        """Pull an image and return its ID.

        Args:
            image: The image reference. As in Kubernetes, a name without a registry means docker.io.
            credentials: The pod's registry credentials, or None if it has none.
            max_bytes: The maximum total size of the layers to download, or None for no limit.
            on_fallback: Receives the reason whenever a pushed image needs a whole layer instead of a delta.
            local: The image that has this name on the node. It is not pulled again if it is up to date.

        Raises:
            ImagePullError: The pull failed.
        """
        reference = parse_reference(image)
        self._active_pulls += 1
        try:
            if reference.host == PUSHED_HOST:
                return await self._pull_pushed(reference, max_bytes, on_fallback=on_fallback)
            with suppress(DamagedBlob):  # A power cut may have damaged the cached part of a blob.
                return await self._pull(reference, credentials, max_bytes=max_bytes, local=local)
            return await self._pull(reference, credentials, max_bytes=max_bytes, local=local)
        except (RegistryConnectionError, RegistryRefusal) as error:
            # A server refuses the node until it has received the pod and the push.
            is_temporary = isinstance(error, RegistryConnectionError) or (
                reference.host == PUSHED_HOST and error.problem_reason != "ImageWrongArchitecture"
            )
            error_type = RegistryUnavailable if is_temporary else ImagePullError
            raise error_type(f"{reference.exact}: {error}", problem_reason=error.problem_reason) from error
        except MalformedData as error:
            raise InvalidImage(f"{reference.exact}: invalid image: {error}") from error
        except OSError as error:
            raise pull_error(reference.exact, str(error)) from error
        finally:
            self._active_pulls -= 1

    async def _pull_pushed(
        self, reference: ImageReference, max_bytes: int | None, *, on_fallback: Callable[[str], None]
    ) -> str:
        """Pull an image that was pushed to the cluster. Only the cluster's servers are contacted."""
        from edgekube.host.runtime.registry.cluster_servers import server_clients  # noqa: PLC0415 - rarely needed

        if self._options.servers is None or self._options.downloads is None:
            raise ImagePullError(f"{reference.exact}: this container runtime cannot pull pushed images")
        if not (await asyncio.to_thread(read_policy, POLICY_FILE)).accepts_everything:
            raise ImagePullError(
                f"{reference.exact}: pushed images have no signatures, and the node's "
                "/etc/containers/policy.json does not accept all unsigned images"
            )
        relay = PullThroughRegistry(
            reference,
            server_clients(self._options.servers, reference),
            self._options.downloads,
            owner=owner_of(reference.repository, None),
            exchange=self._lan_exchange(),
        )
        async with self._serving(relay, max_bytes):
            image = await resolve(relay, reference)
            image_id = await self._pull_with_deltas(
                relay, reference, image=image, is_metered=max_bytes is not None, on_fallback=on_fallback
            ) or await self._pull_through_relay(relay, reference, image=image)
            await self._tag(image_id, reference)
        # A failed attempt may have left deltas and rebuilt layers that this one did not need.
        relay.blobs.remove_all_attempts()
        return image_id

    async def _pull_with_deltas(
        self,
        relay: PullThroughRegistry,
        reference: ImageReference,
        *,
        image: ResolvedImage,
        is_metered: bool,
        on_fallback: Callable[[str], None],
    ) -> str:
        """Build a pushed image from the node's layers and from deltas. Return "" if that is not possible."""
        from edgekube.host.runtime.podman.images.deltas import prepare_layers  # noqa: PLC0415 - rarely needed

        def report(reason: str) -> None:
            log.warning("cannot use a delta for %s: %s", reference.exact, reason)
            on_fallback(reason)

        if self._storage is None:
            return ""
        if rebuilt := await prepare_layers(
            relay, reference, image=image, paths=self._storage, is_metered=is_metered, on_fallback=report
        ):
            try:
                return await self._pull_through_relay(relay, reference, image=rebuilt)
            except (ImagePullError, RegistryRefusal) as error:
                if relay.failed.is_set() or isinstance(error, NoMemoryForImage | PullTooLarge | InvalidImage):
                    raise
                report(f"podman cannot use the node's layers: {error}")
        return ""

    def _lan_exchange(self) -> LayerExchange | None:
        return self._exchange if self._options.lan and self._options.lan.neighbors() else None

    async def _pull(
        self,
        reference: ImageReference,
        credentials: RegistryCredentials | None,
        *,
        max_bytes: int | None,
        local: ImageInfo | None,
    ) -> str:
        if reference.tag.startswith(DIGEST_TAG_PREFIX) or is_temporary_name(reference.exact):
            raise ImagePullError(f"{reference.exact}: this name is reserved for the node's own use")
        policy = await asyncio.to_thread(read_policy, POLICY_FILE)
        if REJECT in (requirements := policy.requirements(reference)):
            raise ImagePullError(f"{reference.exact}: the node's {POLICY_FILE} rejects this image")
        endpoints = (
            await asyncio.to_thread(
                configured_endpoints, self._options.registries, reference, warn=self._warn_once
            )
            if self._options.registries
            else []
        )
        needs_signature = requirements != {ACCEPT}
        relay = await asyncio.to_thread(self._create_relay, reference, credentials, configured=endpoints)
        if local and not needs_signature and _has_digest(local, reference, await relay.current_digest()):
            return local.id
        async with self._serving(relay, max_bytes):
            image = await resolve(relay, reference)
            if needs_signature:
                await self._verify(relay, reference, image=image, rules=policy.rules(reference))
                if local and _has_digest(local, reference, image.digest):
                    relay.blobs.remove()
                    return local.id
            image_id = await self._pull_through_relay(
                relay, reference, image=image, ignores_policy=not policy.accepts_everything
            )
            # The reserved tag comes first, because garbage collection recognizes an interrupted pull by it.
            await self._tag(image_id, replace(reference, digest=image.digest).as_tag)
            if not reference.digest:
                await self._tag(image_id, reference)
        relay.blobs.remove()
        return image_id

    async def _verify(
        self,
        relay: PullThroughRegistry,
        reference: ImageReference,
        *,
        image: ResolvedImage,
        rules: Sequence[JsonObject],
    ) -> None:
        """Download an image's signatures, and raise ImagePullError unless they satisfy the `rules`."""
        from edgekube.host.runtime.podman.images import verification  # noqa: PLC0415 - rarely needed
        from edgekube.host.runtime.registry import signatures  # noqa: PLC0415 - rarely needed

        folder = POLICY_FILE.with_name("registries.d")
        found = await signatures.download_signatures(
            await asyncio.to_thread(signatures.read_signature_sources, folder, reference),
            relay,
            path=reference.path,
            digest=image.manifest_digest,
            connect=partial(self._upstream, proxies=ProxySettings.from_environment(os.environ)),
        )
        await verification.verify_signatures(
            image, relay, reference=reference, signatures=found, rules=rules, service=self._options.service
        )

    @asynccontextmanager
    async def _serving(self, relay: PullThroughRegistry, max_bytes: int | None) -> AsyncIterator[None]:
        """Run `relay`, and then remove its temporary names. After an interruption, a later pull does that."""
        relay.blobs.bytes_left = math.inf if max_bytes is None else max_bytes
        try:
            async with relay:
                yield
        except (ImagePullError, RegistryRefusal) as error:
            if relay.names and not isinstance(error, RegistryUnavailable):
                await self._remove_temporary_names(relay.names)
            raise
        await self._remove_temporary_names(relay.names)

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings and len(self._warnings) < MAX_WARNINGS:
            self._warnings.add(message)
            log.warning("%s", message)

    async def remove_partial_downloads(self) -> None:
        """Delete partially downloaded image blobs, and those kept for sharing with other nodes."""
        if self._exchange is not None:
            self._exchange.server.clear()
        if self._options.downloads is not None:
            await asyncio.to_thread(remove_older_than, self._options.downloads, 0.0)
        await self.remove_staged_images()

    async def remove_staged_images(self) -> None:
        """Remove the temporary images of interrupted pulls, unless a pull is running."""
        with suppress(EngineApiError):
            await self._remove_temporary_names(())

    def _create_relay(
        self,
        reference: ImageReference,
        credentials: RegistryCredentials | None,
        *,
        configured: Sequence[RegistryEndpoint],
    ) -> PullThroughRegistry:
        """Create a temporary local pull-through registry for one image pull."""
        if self._options.downloads is None:
            raise ImagePullError(f"{reference.exact}: the container runtime has no directory for downloads")
        try:
            proxies = ProxySettings.from_environment(os.environ)
            endpoints = configured or registry_endpoints(reference, read_registries_conf())
        except (OSError, ValueError) as error:
            raise ImagePullError(f"the node's proxy or registries.conf is invalid: {error}") from error
        upstreams = [
            self._upstream(
                endpoint, credentials if endpoint.host == reference.host else None, proxies=proxies
            )
            for endpoint in endpoints
        ]
        if not upstreams:
            raise ImagePullError(f"{reference.exact}: the node's registries.conf blocks this registry")
        owner = owner_of(reference.repository, credentials)
        exchange = self._lan_exchange()
        return PullThroughRegistry(
            reference, upstreams, self._options.downloads, owner=owner, exchange=exchange
        )

    def _upstream(
        self, configured: RegistryEndpoint, credentials: RegistryCredentials | None, *, proxies: ProxySettings
    ) -> RegistryClient:
        """Create the client for a registry or mirror.

        The credentials for a registry are never sent to its mirrors.
        """
        has_tls_settings = bool(configured.url or configured.ca_file or configured.cert_file)
        is_local = is_local_registry(configured.host)
        endpoint = replace(
            configured,
            insecure=configured.insecure
            or configured.host in self._options.insecure
            or (is_local and not has_tls_settings),
            fallback_address=self._options.localhost_fallback if is_local else "",
            is_listed=configured.is_listed or configured.host in self._options.insecure,
        )
        return RegistryClient(
            endpoint,
            credentials or configured.credentials or stored_credentials(configured),
            proxies=proxies,
            rate_limits=self._rate_limits,
            cluster=self._options.cluster,
        )

    async def _pull_through_relay(
        self,
        relay: PullThroughRegistry,
        reference: ImageReference,
        *,
        image: ResolvedImage,
        ignores_policy: bool = False,
    ) -> str:
        """Pull an image through the local pull-through registry `relay`, and return the image ID."""

        async def work(podman: PodmanClientPool) -> str:
            send = partial(_send_pull, podman, credentials=relay.credentials)
            return await store_image(image, relay, reference=reference, storage=self._storage, pull=send)

        relay.blobs.record_progress()
        pull = asyncio.create_task(
            self._run(work, names=relay.names, ignores_policy=ignores_policy), name="pull"
        )
        failed = asyncio.create_task(relay.failed.wait())
        try:
            while relay.blobs.idle_seconds() < PULL_STALL_SECONDS and not (pull.done() or failed.done()):
                await asyncio.wait(
                    (pull, failed), timeout=STALL_CHECK_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
            if relay.blobs.bytes_left < 0:
                raise PullTooLarge(reference.exact)
            if relay.connection_error or not pull.done():
                cause = relay.connection_error or RegistryConnectionError("the download has stalled")
                raise RegistryUnavailable(f"{reference.exact}: {cause}") from cause
            try:
                return pull.result()
            except ImagePullError as error:
                raise _original_error(error, relay, image=reference.exact) from None
        finally:
            await cancel_and_wait(pull, failed)
            del pull  # A failed task would form a reference cycle with its exception.

    async def _run(self, work: Work[str], *, names: Sequence[str], ignores_policy: bool) -> str:
        """Run `work`, and return the ID of the image that it stores, if podman can read that image.

        `names` holds the names that `work` has made podman pull, by the time that it ends.
        """
        try:
            if service := self._options.service:
                image_id = await run_in_worker(service, work, ignores_policy=ignores_policy)
            else:
                image_id = await work(self._podman)
        except ImagePullError as error:
            # Podman can fail after it has stored the image.
            if names and not isinstance(error, RegistryUnavailable):
                await self._inventory.require_readable(names[-1])
            raise
        await self._inventory.require_readable(image_id)
        return image_id

    async def _tag(self, image_id: str, reference: ImageReference) -> None:
        name = {"repo": reference.repository, "tag": reference.tag}
        await self._podman.request(ApiRequest("POST", f"/images/{image_id}/tag", name))

    async def _remove_temporary_names(self, own: Sequence[str]) -> None:
        """Remove the calling pull's temporary names, and all others unless another pull may need them."""
        for image in await self._inventory.items():
            for name in image.get("Names") or ():
                is_alone = self._active_pulls == (1 if own else 0)
                if name in own or (is_alone and is_temporary_name(name)):
                    path = f"/images/{quote(name, safe='')}"
                    # Podman refuses to remove the last name of an image that a container uses.
                    with suppress(EngineApiError):
                        await self._podman.request(ApiRequest("DELETE", path, {"force": "false"}))


def _has_digest(image: ImageInfo, reference: ImageReference, digest: str) -> bool:
    return f"{reference.repository}@{digest}" in image.digests


async def _send_pull(podman: PodmanClientPool, image: str, *, credentials: RegistryCredentials) -> str:
    """Make podman pull an image from the pull-through registry, and return the image ID.

    Podman responds with status 200 at once, so errors must be read from the streamed response body.
    """
    query = {"reference": image, "policy": "always", "tlsVerify": "false"}
    request = ApiRequest("POST", "/images/pull", query, headers=_auth_header(credentials))
    image_id = ""
    failure = ""
    try:
        async for line in podman.lines(request, stall=None):
            report: dict[str, Any] = msgspec.json.decode(line)
            failure = report.get("error") or failure
            image_id = report.get("id") or image_id
    except (EngineApiError, msgspec.DecodeError) as error:
        raise pull_error(image, str(error)) from error
    if failure or not image_id:
        raise pull_error(image, failure or "podman returned no image ID")
    return image_id


def _original_error(error: ImagePullError, relay: PullThroughRegistry, *, image: str) -> Exception:
    """Return the failure behind an error of podman, which knows only the pull-through registry."""
    if cause := relay.blob_error:
        return type(cause)(str(cause), problem_reason=cause.problem_reason)
    message = str(error).replace(relay.names[-1], image) if relay.names else str(error)
    return type(error)(message, problem_reason=error.problem_reason)


def owner_of(repository: str, credentials: RegistryCredentials | None) -> str:
    """Return a cache key for an image repository and a set of registry credentials.

    The key keeps partially downloaded blobs private to pulls with the same repository and credentials.
    """
    text = msgspec.json.encode((repository, credentials and (credentials.username, credentials.password)))
    return hashlib.sha256(text).hexdigest()[:32]


def _auth_header(credentials: RegistryCredentials) -> dict[str, str]:
    auth = {"username": credentials.username, "password": credentials.password}
    return {"X-Registry-Auth": base64.urlsafe_b64encode(msgspec.json.encode(auth)).decode()}


def _open_exchange(lan: Lan, downloads: Path) -> LayerExchange | None:
    """Return the exchange of layers with the LAN, or None if the node's key or certificate is damaged."""
    try:
        return LayerExchange(lan, downloads)
    except (OSError, ValueError) as error:
        log.warning("image layers are not shared with other nodes until the agent restarts: %s", error)
        return None
