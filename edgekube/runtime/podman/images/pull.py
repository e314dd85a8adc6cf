"""Image pulls by podman, through a pull-through registry that resumes interrupted downloads."""

import asyncio
import base64
import hashlib
import logging
import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec

from edgekube.lib.aio import drop
from edgekube.runtime.base import ImagePullError, PullTooLarge, RegistryCredentials, RegistryUnavailable
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.runtime.registry.blobs import remove_older_than
from edgekube.runtime.registry.client import RegistryClient
from edgekube.runtime.registry.configuration import (
    RegistryEndpoint,
    allows_direct_pull,
    read_registries_conf,
    registry_endpoints,
    stored_credentials,
)
from edgekube.runtime.registry.lan import Lan
from edgekube.runtime.registry.layer_exchange import LayerExchange
from edgekube.runtime.registry.pull_through import PullThroughRegistry
from edgekube.runtime.registry.reference import ImageReference, is_local_registry, parse_reference
from edgekube.runtime.registry.registries_yaml import configured_endpoints

log = logging.getLogger(__name__)

PULL_STALL = 600.0
"""Seconds a pull may be silent: podman says nothing while a layer comes."""
LOOK = 10.0


class ImagePuller:
    """Pulls images. `insecure` lists registries without TLS verification; `downloads` is the folder of partial blobs."""

    def __init__(
        self,
        podman: PodmanClientPool,
        *,
        insecure: Collection[str],
        downloads: Path | None,
        registries: Path | None = None,
        lan: Lan | None = None,
        localhost_fallback: str = "",
    ) -> None:
        self._localhost_fallback = localhost_fallback
        self._lan = lan
        self._exchange = LayerExchange(lan, downloads) if lan and downloads else None
        self._registries = registries
        """A registries.yaml; it is read at each pull."""
        self._podman = podman
        self._insecure = frozenset(insecure)
        self._downloads = downloads
        self._pulling = 0

    async def pull(
        self, image: str, login: RegistryCredentials | None, *, max_bytes: int | None = None
    ) -> str:
        """Pull; a name without a registry means docker.io, as everywhere in Kubernetes. Raises ImagePullError."""
        self._pulling += 1
        try:
            return await self._pull(image, login, max_bytes=max_bytes)
        finally:
            self._pulling -= 1

    async def _pull(self, image: str, login: RegistryCredentials | None, *, max_bytes: int | None) -> str:
        reference = parse_reference(image)
        places = (
            await asyncio.to_thread(configured_endpoints, self._registries, reference)
            if self._registries
            else []
        )
        relay = await asyncio.to_thread(self._relay, reference, login, configured=places)
        # Podman knows neither registries.yaml nor the fallback address, so it cannot repeat such a pull.
        needs_relay = bool(places or (self._localhost_fallback and is_local_registry(reference.host)))
        if relay is not None:
            relay.blobs.bytes_left = math.inf if max_bytes is None else max_bytes
            async with relay:
                if identity := await self._by_relay(relay, reference):
                    if needs_relay and reference.digest:
                        # Podman itself may not reach the registry. It finds an image by digest in any repository that it has a tag in.
                        reference = replace(
                            reference, tag=reference.digest.replace(":", "-")[:128], digest=""
                        )
                    identity = await self._name(relay, reference, login) or identity
                    relay.blobs.remove()
                    return identity
        if relay is not None and relay.refusals and (needs_relay or max_bytes is not None):
            raise ImagePullError(f"{reference.exact}: {'; '.join(relay.refusals)}")
        if max_bytes is not None:
            raise PullTooLarge(f"{reference.exact}: its size is not known")
        for place in places[:-1] if relay is None else ():
            log.warning(
                "mirror %s is not used: with a proxy or a signature policy, name it in registries.conf",
                place.host,
            )
        own = next((place.login for place in places if place.host == reference.host), None)
        return await self._directly(reference, login or own)

    async def remove_partial_downloads(self) -> None:
        """Delete partial blobs, and those that are kept for neighbours."""
        if self._exchange is not None:
            self._exchange.server.clear()
        if self._downloads is not None:
            await asyncio.to_thread(remove_older_than, self._downloads, 0.0)

    def _relay(
        self,
        reference: ImageReference,
        login: RegistryCredentials | None,
        *,
        configured: Sequence[RegistryEndpoint],
    ) -> PullThroughRegistry | None:
        """Return a pull-through registry; None where podman must pull by itself (signatures, proxies)."""
        if self._downloads is None or not allows_direct_pull():
            return None
        try:
            places = configured or registry_endpoints(reference, read_registries_conf())
        except (OSError, ValueError):
            return None
        upstreams = [
            self._upstream(place, login if place.host == reference.host else None) for place in places
        ]
        if not upstreams:
            return None
        owner = owner_of(reference.repository, login)
        exchange = self._exchange if self._lan and self._lan.neighbours() else None
        return PullThroughRegistry(reference, upstreams, self._downloads, owner=owner, exchange=exchange)

    def _upstream(self, place: RegistryEndpoint, login: RegistryCredentials | None) -> RegistryClient:
        """Return a registry's client; a mirror never gets the credentials of the registry it mirrors."""
        has_tls_settings = bool(place.url or place.ca_file or place.cert_file)
        is_local = is_local_registry(place.host)
        endpoint = replace(
            place,
            insecure=place.insecure or place.host in self._insecure or (is_local and not has_tls_settings),
            fallback_address=self._localhost_fallback if is_local else "",
        )
        return RegistryClient(endpoint, login or place.login or stored_credentials(place))

    async def _by_relay(self, relay: PullThroughRegistry, reference: ImageReference) -> str:
        """Return the image's id; "" when podman should pull directly."""
        work = self._stream(relay.name, relay.login, secure=False, stall=None)
        pull = asyncio.create_task(work, name="pull")
        failed = asyncio.create_task(relay.failed.wait())
        try:
            while relay.blobs.idle_seconds() < PULL_STALL and not (pull.done() or failed.done()):
                await asyncio.wait((pull, failed), timeout=LOOK, return_when=asyncio.FIRST_COMPLETED)
            if relay.blobs.bytes_left < 0:
                raise PullTooLarge(reference.exact)
            if relay.connection_error:
                raise RegistryUnavailable(f"{reference.exact}: {relay.connection_error}")
            with suppress(ImagePullError):
                return pull.result() if pull.done() else ""
            return ""
        finally:
            await drop(pull, failed)

    async def _name(
        self, relay: PullThroughRegistry, reference: ImageReference, login: RegistryCredentials | None
    ) -> str:
        """Tag the image with its real name, and remove the names that pull-through registries gave."""
        identity = ""
        if reference.digest:
            # A name by digest comes from a pull alone; all but the manifest is there.
            identity = await self._directly(reference, login)
        else:
            name = {"repo": reference.repository, "tag": reference.tag}
            await self._podman.request(ApiRequest("POST", f"/images/{quote(relay.name, safe='')}/tag", name))
        for image in await self._podman.request(ApiRequest("GET", "/images/json")) or ():
            for name in image.get("Names") or ():
                # Another name may be of a pull that is about to tag its image.
                if name == relay.name or (self._pulling == 1 and relay.owns_name(name)):
                    path = f"/images/{quote(name, safe='')}"
                    await self._podman.request(ApiRequest("DELETE", path, {"force": "false"}))
        return identity

    async def _directly(self, reference: ImageReference, login: RegistryCredentials | None) -> str:
        secure = reference.host not in self._insecure and not is_local_registry(reference.host)
        return await self._stream(reference.exact, login, secure=secure, stall=PULL_STALL)

    async def _stream(
        self, image: str, login: RegistryCredentials | None, *, secure: bool, stall: float | None
    ) -> str:
        """Have podman pull; it answers 200 at once and hides its errors in the stream."""
        query = {"reference": image, "policy": "always"} | ({} if secure else {"tlsVerify": "false"})
        request = ApiRequest("POST", "/images/pull", query, headers=_login(login))
        identity = ""
        failure = ""
        try:
            async for line in self._podman.lines(request, stall=stall):
                report: dict[str, Any] = msgspec.json.decode(line)
                failure = report.get("error") or failure
                identity = report.get("id") or identity
        except (EngineApiError, msgspec.DecodeError) as error:
            raise ImagePullError(f"{image}: {error}") from error
        if failure or not identity:
            raise ImagePullError(f"{image}: {failure or 'podman named no image'}")
        return identity


def owner_of(repository: str, login: RegistryCredentials | None) -> str:
    """Return a name for partial blobs that only who pulls the same repository with the same login comes to."""
    text = msgspec.json.encode((repository, login and (login.username, login.password)))
    return hashlib.sha256(text).hexdigest()[:32]


def _login(credentials: RegistryCredentials | None) -> dict[str, str]:
    if credentials is None:
        return {}
    login = {"username": credentials.username, "password": credentials.password}
    return {"X-Registry-Auth": base64.urlsafe_b64encode(msgspec.json.encode(login)).decode()}
