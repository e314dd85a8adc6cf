"""Pulls images with podman through a local pull-through registry that resumes interrupted downloads."""

import asyncio
import base64
import hashlib
import logging
import math
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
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
    NoMemoryForImage,
    PullTooLarge,
    RegistryCredentials,
    RegistryUnavailable,
)
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.engine.messages import pull_error
from edgekube.host.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.images.worker import run_in_worker
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.registry.blobs import remove_older_than
from edgekube.host.runtime.registry.client import RegistryClient, RegistryConnectionError
from edgekube.host.runtime.registry.configuration import (
    RegistryEndpoint,
    allows_direct_pull,
    read_registries_conf,
    registry_endpoints,
    stored_credentials,
)
from edgekube.host.runtime.registry.http_proxy import ProxySettings
from edgekube.host.runtime.registry.lan import Lan
from edgekube.host.runtime.registry.layer_exchange import LayerExchange
from edgekube.host.runtime.registry.pull_through import MAX_JSON_VALUES, PullThroughRegistry
from edgekube.host.runtime.registry.rate_limits import RateLimits
from edgekube.host.runtime.registry.registries_yaml import configured_endpoints
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.errors import combine_attempts
from edgekube.lib.formats.decoding import has_more_values
from edgekube.lib.oci.manifests import convert_zstd_manifest, platforms_of
from edgekube.lib.oci.reference import DIGEST_TAG_PREFIX, ImageReference, is_local_registry, parse_reference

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
        self, podman: PodmanClientPool, options: PullOptions, *, storage: StoragePaths | None
    ) -> None:
        self._podman = podman
        self._options = options
        self._storage = storage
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
        self._active_pulls += 1
        try:
            if (reference := parse_reference(image)).host == PUSHED_HOST:
                return await self._pull_pushed(reference, max_bytes, on_fallback=on_fallback)
            return await self._pull(image, credentials, max_bytes=max_bytes, local=local)
        finally:
            self._active_pulls -= 1

    async def _pull_pushed(
        self, reference: ImageReference, max_bytes: int | None, *, on_fallback: Callable[[str], None]
    ) -> str:
        """Pull an image that was pushed to the cluster. Only the cluster's servers are contacted."""
        from edgekube.host.runtime.registry.cluster_servers import server_clients  # noqa: PLC0415 - rarely needed

        if self._options.servers is None or self._options.downloads is None:
            raise ImagePullError(f"{reference.exact}: this container runtime cannot pull pushed images")
        if not await asyncio.to_thread(allows_direct_pull):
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
        relay.blobs.bytes_left = math.inf if max_bytes is None else max_bytes
        async with relay:
            try:
                image_id = await self._pull_with_deltas(
                    relay, reference, is_metered=max_bytes is not None, on_fallback=on_fallback
                )
                image_id = image_id or await self._pull_through_relay(relay, reference)
            except ImagePullError as error:
                # A server refuses the node until it has received the pod and the push, which is temporary.
                if relay.refusal or relay.blob_error:
                    raise RegistryUnavailable(str(error)) from error
                raise
            await self._apply_real_name(relay, reference, None)
            # A failed attempt may have left deltas and rebuilt layers that this one did not need.
            relay.blobs.remove_all_attempts()
            return image_id

    async def _pull_with_deltas(
        self,
        relay: PullThroughRegistry,
        reference: ImageReference,
        *,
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
        try:
            manifest = await prepare_layers(
                relay, reference, paths=self._storage, is_metered=is_metered, on_fallback=report
            )
        except RegistryConnectionError as error:
            raise RegistryUnavailable(f"{reference.exact}: {error}") from error
        image_id = ""
        if manifest is not None:
            relay.replace_manifest(manifest)
            try:
                image_id = await self._pull_through_relay(relay, reference)
            except ImagePullError as error:
                if relay.failed.is_set() or isinstance(error, NoMemoryForImage):
                    raise
                report(f"podman cannot use the node's layers: {error}")
        relay.replace_manifest(None)
        return image_id

    def _lan_exchange(self) -> LayerExchange | None:
        return self._exchange if self._options.lan and self._options.lan.neighbors() else None

    async def _pull(
        self,
        image: str,
        credentials: RegistryCredentials | None,
        *,
        max_bytes: int | None,
        local: ImageInfo | None,
    ) -> str:
        reference = parse_reference(image)
        if reference.tag.startswith(DIGEST_TAG_PREFIX):
            raise ImagePullError(f"{image}: tags that start with {DIGEST_TAG_PREFIX} are reserved")
        endpoints = (
            await asyncio.to_thread(
                configured_endpoints, self._options.registries, reference, warn=self._warn_once
            )
            if self._options.registries
            else []
        )
        relay = await asyncio.to_thread(self._create_relay, reference, credentials, configured=endpoints)
        credentials_for_podman = credentials or next(
            (endpoint.credentials for endpoint in endpoints if endpoint.host == reference.host), None
        )
        if relay is None:
            if max_bytes is not None:
                raise PullTooLarge(
                    f"the size of {reference.exact} is not known, and a download limit applies"
                )
            for endpoint in endpoints[:-1]:
                self._warn_once(
                    f"registry mirror {endpoint.host} from registries.yaml is ignored, because podman "
                    "downloads the image itself. This happens if a SOCKS proxy or a signature policy is "
                    "configured. To use the mirror, add it to podman's registries.conf"
                )
            return await self._pull_directly(reference, credentials_for_podman)
        if local is not None and await _is_up_to_date(local, relay, reference=reference):
            return local.id
        # Podman knows neither registries.yaml nor the fallback address, so it cannot repeat such a pull.
        needs_relay = endpoints or (self._options.localhost_fallback and is_local_registry(reference.host))
        relay.blobs.bytes_left = math.inf if max_bytes is None else max_bytes
        try:
            async with relay:
                image_id = await self._pull_converting(relay, reference)
                # Only a direct pull gives an image a digest name, so use a tag if podman cannot do that.
                named = reference.as_tag if needs_relay or relay.replacement else reference
                image_id = await self._apply_real_name(relay, named, credentials) or image_id
        except ImagePullError as first:
            is_final = relay.failed.is_set() or isinstance(first, NoMemoryForImage)
            if is_final or max_bytes is not None or (relay.refusal and needs_relay):
                raise
            try:
                return await self._pull_directly(reference, credentials_for_podman)
            except NoMemoryForImage:
                raise
            except ImagePullError as second:
                raise combine_attempts((first, second), type(first)) from first
        relay.blobs.remove()
        return image_id

    async def _pull_converting(self, relay: PullThroughRegistry, reference: ImageReference) -> str:
        """Pull an image through `relay`, and convert the manifest that podman selects if it rejects it."""
        try:
            return await self._pull_through_relay(relay, reference)
        except ImagePullError:
            if not (converted := convert_zstd_manifest(relay.manifest)):
                raise
        relay.replace_manifest(converted)
        return await self._pull_through_relay(relay, reference)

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

    def _create_relay(
        self,
        reference: ImageReference,
        credentials: RegistryCredentials | None,
        *,
        configured: Sequence[RegistryEndpoint],
    ) -> PullThroughRegistry | None:
        """Create a temporary local pull-through registry for one image pull.

        Return None if podman must pull directly from the real registry, for example because of a signature
        policy or a SOCKS proxy.
        """
        if self._options.downloads is None or not allows_direct_pull():
            return None
        try:
            proxies = ProxySettings.from_environment(os.environ)
            endpoints = configured or registry_endpoints(reference, read_registries_conf())
        except (OSError, ValueError):
            return None
        upstreams = [
            self._upstream(
                endpoint, credentials if endpoint.host == reference.host else None, proxies=proxies
            )
            for endpoint in endpoints
        ]
        if not upstreams:
            return None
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

    async def _pull_through_relay(self, relay: PullThroughRegistry, reference: ImageReference) -> str:
        """Pull an image through the local pull-through registry `relay`, and return the image ID."""
        work = self._run_podman_pull(relay.name, relay.credentials, secure=False, stall=None)
        pull = asyncio.create_task(work, name="pull")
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

    async def _apply_real_name(
        self, relay: PullThroughRegistry, reference: ImageReference, credentials: RegistryCredentials | None
    ) -> str:
        """Tag a pulled image with its real name, and remove its temporary names.

        The image got a temporary name because podman pulled it from the local pull-through registry.
        """
        image_id = ""
        if reference.digest:
            # Only a pull can give an image a digest name. This pull downloads nothing except the manifest.
            image_id = await self._pull_directly(reference, credentials)
        else:
            name = {"repo": reference.repository, "tag": reference.tag}
            await self._podman.request(ApiRequest("POST", f"/images/{quote(relay.name, safe='')}/tag", name))
        for image in await self._podman.request(ApiRequest("GET", "/images/json")) or ():
            for name in image.get("Names") or ():
                # Another temporary name may belong to a concurrent pull that has not tagged its image yet.
                if name == relay.name or (self._active_pulls == 1 and relay.owns_name(name)):
                    path = f"/images/{quote(name, safe='')}"
                    await self._podman.request(ApiRequest("DELETE", path, {"force": "false"}))
        return image_id

    async def _pull_directly(self, reference: ImageReference, credentials: RegistryCredentials | None) -> str:
        secure = reference.host not in self._options.insecure and not is_local_registry(reference.host)
        return await self._run_podman_pull(
            reference.exact, credentials, secure=secure, stall=PULL_STALL_SECONDS
        )

    async def _run_podman_pull(
        self, image: str, credentials: RegistryCredentials | None, *, secure: bool, stall: float | None
    ) -> str:
        """Pull an image through podman's API and return the image ID.

        Podman responds with status 200 at once, so errors must be read from the streamed response body.
        """
        query = {"reference": image, "policy": "always"} | ({} if secure else {"tlsVerify": "false"})
        request = ApiRequest("POST", "/images/pull", query, headers=_auth_header(credentials))
        work = partial(self._send_pull, request=request, image=image, stall=stall)
        service = self._options.service
        return await (run_in_worker(service, work) if service else work(self._podman))

    async def _send_pull(
        self, podman: PodmanClientPool, *, request: ApiRequest, image: str, stall: float | None
    ) -> str:
        image_id = ""
        failure = ""
        try:
            async for line in podman.lines(request, stall=stall):
                report: dict[str, Any] = msgspec.json.decode(line)
                failure = report.get("error") or failure
                image_id = report.get("id") or image_id
        except (EngineApiError, msgspec.DecodeError) as error:
            raise pull_error(image, str(error)) from error
        if failure or not image_id:
            raise pull_error(image, failure or "podman returned no image ID")
        paths = self._storage
        if paths is not None and await asyncio.to_thread(_is_too_complex, paths.configuration(image_id)):
            with suppress(EngineApiError):
                await podman.request(ApiRequest("DELETE", f"/images/{image_id}", {"force": "false"}))
            raise NoMemoryForImage(f"the image's configuration has more than {MAX_JSON_VALUES} values")
        return image_id


def _is_too_complex(configuration: Path) -> bool:
    """Check a file that the agent and the main service would decode. Podman limits it to 4 MiB."""
    try:
        return has_more_values(configuration.read_bytes(), MAX_JSON_VALUES)
    except OSError:
        return False


def _original_error(error: ImagePullError, relay: PullThroughRegistry, *, image: str) -> ImagePullError:
    """Return the failure behind an error of podman, which knows only the pull-through registry."""
    if cause := relay.refusal or relay.blob_error:
        return ImagePullError(f"{image}: {cause}", problem_reason=cause.problem_reason)
    message = str(error).replace(relay.name, image)
    if error.problem_reason == "ImageWrongArchitecture" and (platforms := platforms_of(relay.manifest)):
        message = f"{image}: no match for platform in manifest. It is built for {', '.join(platforms)}"
    return type(error)(message, problem_reason=error.problem_reason)


async def _is_up_to_date(local: ImageInfo, relay: PullThroughRegistry, *, reference: ImageReference) -> bool:
    """Return whether the registry grants access to an image and still has the version that is on the node."""
    try:
        return f"{reference.repository}@{await relay.current_digest()}" in local.digests
    except RegistryConnectionError as error:
        raise RegistryUnavailable(f"{reference.exact}: {error}") from error


def owner_of(repository: str, credentials: RegistryCredentials | None) -> str:
    """Return a cache key for an image repository and a set of registry credentials.

    The key keeps partially downloaded blobs private to pulls with the same repository and credentials.
    """
    text = msgspec.json.encode((repository, credentials and (credentials.username, credentials.password)))
    return hashlib.sha256(text).hexdigest()[:32]


def _auth_header(credentials: RegistryCredentials | None) -> dict[str, str]:
    if credentials is None:
        return {}
    auth = {"username": credentials.username, "password": credentials.password}
    if not credentials.username:
        auth = {"identitytoken": credentials.password}
    return {"X-Registry-Auth": base64.urlsafe_b64encode(msgspec.json.encode(auth)).decode()}


def _open_exchange(lan: Lan, downloads: Path) -> LayerExchange | None:
    """Return the exchange of layers with the LAN, or None if the node's key or certificate is damaged."""
    try:
        return LayerExchange(lan, downloads)
    except (OSError, ValueError) as error:
        log.warning("image layers are not shared with other nodes until the agent restarts: %s", error)
        return None
