"""Serve `edgekube admin certificate`, and move this server through the phases of a CA rotation.

No server coordinates a rotation, because every server restarts during it. Instead, each server polls the
others and calls `plan`, which lets them enter each phase one at a time in the order of their names. The new
keys are sent directly between servers over TLS. They are never stored in etcd.

A server enters a phase by restarting its components. That ends all connections and invalidates all TLS
session tickets. It is also the only way to change the CAs that etcd trusts.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated, Protocol, TypeVar

import msgspec

from edgekube.api.edge import join_tokens
from edgekube.api.errors import Conflict, Invalid, NotFound, ServiceUnavailable
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.resource import key_of
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import Audience, Route, json_body, json_response
from edgekube.apiserver.store.peers import PeerMethods
from edgekube.client.typed import Client
from edgekube.config.paths import CERTIFICATES_PATH, ServerPaths
from edgekube.lib import pki
from edgekube.lib.aio import race
from edgekube.lib.errors import EdgekubeError, FatalError
from edgekube.lib.filesystem.checked import COPIES, DamagedFile, read_mirrored
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.tasks import gather, time_limit
from edgekube.server.controllers import service_account_tokens
from edgekube.server.security import ca_rotation, server_files
from edgekube.server.security.ca_rotation import Phase, Rotation

log = logging.getLogger(__name__)

T = TypeVar("T")
POLL_SECONDS = 0.5
SLOW_POLL_SECONDS = 5.0
"""The interval between two polls during the overlap, and after a failure."""
STATUS_TIMEOUT_SECONDS = 5.0
NODE_WAIT_SECONDS = 60.0
"""The time by which Ready nodes that have not switched can extend a short overlap."""
STALL_SECONDS = 120.0
"""The time after which a rotation that cannot continue is reported as a problem."""
STALLED = "CertificateRotationStalled"


class RestartRequested(FatalError):
    """The server must restart its components, because it has entered another phase of a rotation."""


class CertificateInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One of a server's certificates. `name` is its file name without the extension."""

    name: str
    subject: str
    expires: datetime


class ServerStatus(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The certificates of one server, and its part in the latest rotation.

    Attributes:
        authority: The hash of the server CA that signs. It is "" if the server does not respond.
        rotation: The ID of the latest rotation, or "" if there has been none.
        is_ready: Whether the server runs in `phase`, so that another server may restart.
        is_overlap_over: Whether this server has determined that the old keys must be retired now.
    """

    name: str
    authority: str = ""
    rotation: str = ""
    phase: Phase = Phase.COMPLETE
    is_ready: bool = False
    is_overlap_over: bool = False
    certificates: tuple[CertificateInfo, ...] = ()


class _RotationRequest(msgspec.Struct, frozen=True, rename="camel"):
    overlap_seconds: Annotated[float, msgspec.Meta(ge=0, le=1e10)]


class OtherServers(Protocol):
    """The other servers of a multi-server control plane."""

    def names(self) -> Sequence[str]:
        """Return the names of all other servers, including those that are offline."""
        ...

    async def call(self, name: str, method: str, *, argument: object, returns: type[T]) -> T:
        """Call a method on the named server. Raise StoreUnavailable on failure."""
        ...


class RotatedServer(Protocol):
    """The parts of a running server that a rotation uses."""

    def is_ready(self) -> bool:
        """Return whether the server serves API clients and nodes."""
        ...

    def has_unswitched_nodes(self) -> bool:
        """Return whether a Ready node does not use this server's CA yet."""
        ...

    def reissue_certificates(self) -> None:
        """Replace the server's leaf certificates and their keys. Raise OSError on failure."""
        ...

    async def complete_rotation(self, *, is_first: bool) -> None:
        """Replace the credentials in the store. `is_first` is true on exactly one server."""
        ...


def plan(own: ServerStatus, others: Sequence[ServerStatus]) -> Phase | None:
    """Return the phase that a server enters now, or None if it must wait."""
    servers = (own, *others)
    if own.phase is Phase.COMPLETE or any(_is_blocking(each, own) for each in servers):
        return None
    if any(each.phase.number < own.phase.number + (each.name < own.name) for each in others):
        return None
    if not others and own.phase.number < Phase.OVERLAP.number:
        # A single server needs no phase in which other servers learn the new keys.
        return Phase.RETIRED if own.is_overlap_over else Phase.OVERLAP
    if own.phase is Phase.OVERLAP and not any(each.is_overlap_over for each in servers):
        return None
    return list(Phase)[own.phase.number + 1]


def _is_blocking(server: ServerStatus, own: ServerStatus) -> bool:
    return not server.is_ready or server.rotation != own.rotation


def should_adopt(own: Rotation, offered: Rotation) -> bool:
    """Return whether a server whose latest rotation is `own` takes part in another server's rotation."""
    if own.phase is Phase.COMPLETE:
        return offered.id != own.id
    # If rotations were started on two servers at the same moment, the one with the smaller ID wins.
    return own.phase is Phase.PREPARED and offered.id < own.id


async def revoke_stored_credentials(client: Client) -> None:
    """Delete all join tokens and certificate requests, and have the tokens in token Secrets reissued.

    Raises:
        StatusError: The API server rejected a request.
    """
    await client.delete_collection(
        SECRETS, namespace=join_tokens.NAMESPACE, fields=f"type={join_tokens.SECRET_TYPE}"
    )
    await client.delete_collection(CERTIFICATE_SIGNING_REQUESTS)
    for secret in (await client.list(SECRETS, fields=f"type={service_account_tokens.TYPE}")).items:
        # An immutable Secret keeps its token, which is no longer valid.
        with suppress(NotFound, Invalid):
            await client.patch(SECRETS, key_of(secret), {"data": {"token": None}})


class RotationService:
    """Lists and rotates the certificates of all servers.

    Args:
        name: The name of this server.
        paths: The paths of this server's files.
        server: This server's components.
        others: The other servers, or None for a standalone server.
        problems: Receives a problem if a rotation cannot continue.
    """

    def __init__(
        self,
        name: str,
        paths: ServerPaths,
        *,
        server: RotatedServer,
        others: OtherServers | None,
        problems: Problems,
    ) -> None:
        self._name = name
        self._paths = paths
        self._server = server
        self._others = others
        self._problems = problems
        self._authority = server_files.read_file(paths.root, ca_rotation.SERVER_CA)
        self._rotation = ca_rotation.load(paths.root) or Rotation(id="", phase=Phase.COMPLETE)
        self._changed = asyncio.Event()
        self._is_running = False
        self._needs_restart = False
        self._overlap_began = time.monotonic()
        """The last time at which a server had not reached the overlap, on the monotonic clock."""

    @property
    def routes(self) -> Sequence[Route]:
        """The API routes for `edgekube admin certificate`."""
        handlers: dict[tuple[str, str], Callable[[Request], Awaitable[Response]]] = {
            ("GET", ""): self._handle_check,
            ("POST", "/rotate"): self._handle_reissue,
            ("POST", "/rotate-ca"): self._handle_start,
            ("POST", "/finish"): self._handle_finish,
        }
        return [
            Route(method, CERTIFICATES_PATH + suffix, handler=handler, allow=Audience.ADMINISTRATORS)
            for (method, suffix), handler in handlers.items()
        ]

    @property
    def methods(self) -> PeerMethods:
        """The RPC methods that other servers call."""
        return {
            "certificate-status": (None, lambda _peer, _nothing: asyncio.sleep(0, self._status())),
            "reissue-certificates": (None, lambda _peer, _nothing: self._reissue()),
            "offer-rotation": (Rotation, lambda _peer, rotation: self._adopt(rotation)),
        }

    async def run(self) -> None:
        """Continue each rotation until canceled.

        Raises:
            RestartRequested: The server has entered a phase that needs other keys.
        """
        self._is_running = True
        progressed_at = time.monotonic()
        while not self._needs_restart:
            if self._rotation.phase is Phase.COMPLETE:
                await self._changed.wait()
                progressed_at = time.monotonic()
            # This delay also lets the response to the request that started the rotation reach its client.
            await asyncio.sleep(POLL_SECONDS)
            self._changed.clear()
            try:
                obstacle = await self._step()
            except (EdgekubeError, OSError) as error:
                log.warning("cannot continue the CA rotation, will retry: %s", error)
                obstacle = str(error)
                await asyncio.sleep(SLOW_POLL_SECONDS)
            if not obstacle:
                progressed_at = time.monotonic()
                self._problems.clear(STALLED)
            elif time.monotonic() - progressed_at > STALL_SECONDS:
                self._problems.report(_stalled_problem(obstacle))
        raise RestartRequested

    async def _step(self) -> str:
        """Enter the next phase if possible. Return the fault that prevents it, or "" if there is none."""
        if self._needs_restart:
            return ""
        others = await self._other_statuses()
        own = self._status()
        for each in others:
            if self._others and each.is_ready and each.rotation != own.rotation:
                await self._others.call(each.name, "offer-rotation", argument=self._rotation, returns=object)
        servers = (own, *others)
        if any(each.phase.number < Phase.OVERLAP.number for each in servers):
            self._overlap_began = time.monotonic()
        phase = plan(own, others) if own.rotation == self._rotation.id else None
        if phase is Phase.COMPLETE:
            await self._server.complete_rotation(is_first=all(own.name < each.name for each in others))
            self._save(Rotation(id=own.rotation, phase=phase))
        elif phase is not None:
            self._save(replace(self._rotation, phase=phase))
        elif all(each.phase is Phase.OVERLAP for each in servers) and not self._is_overlap_due():
            await race(asyncio.sleep(SLOW_POLL_SECONDS, result=True), self._changed.wait())
        blocking = [each.name for each in servers if _is_blocking(each, own)]
        return f"these servers are not ready: {', '.join(blocking)}" if blocking else ""

    def _save(self, rotation: Rotation) -> None:
        ca_rotation.save(self._paths.root, rotation)
        if (rotation.id, rotation.phase) != (self._rotation.id, self._rotation.phase):
            log.info("CA rotation %s has entered the phase %s", rotation.id[:12], rotation.phase.value)
            self._needs_restart |= rotation.phase not in {Phase.PREPARED, Phase.COMPLETE}
        self._rotation = rotation
        if rotation.phase is not Phase.COMPLETE:
            self._changed.set()

    def _is_overlap_due(self) -> bool:
        """Return whether the overlap has elapsed on either clock, so that restarts cannot extend it."""
        rotation = self._rotation
        elapsed = max(time.monotonic() - self._overlap_began, time.time() - rotation.started)
        return elapsed >= rotation.overlap_seconds

    def _is_overlap_over(self) -> bool:
        phase = self._rotation.phase
        if phase is not Phase.OVERLAP:
            return phase.number > Phase.OVERLAP.number or not self._rotation.overlap_seconds
        can_wait = time.monotonic() - self._overlap_began < NODE_WAIT_SECONDS
        return self._is_overlap_due() and not (can_wait and self._server.has_unswitched_nodes())

    def _status(self) -> ServerStatus:
        is_ready = self._is_running and not self._needs_restart and self._server.is_ready()
        return ServerStatus(
            name=self._name,
            authority=pki.fingerprint(self._authority),
            rotation=self._rotation.id,
            phase=self._rotation.phase,
            is_ready=is_ready,
            is_overlap_over=is_ready and self._is_overlap_over(),
            certificates=_certificates(self._paths),
        )

    async def _other_statuses(self) -> Sequence[ServerStatus]:
        if (others := self._others) is None:
            return ()

        async def request(name: str) -> ServerStatus:
            with suppress(EdgekubeError, OSError):
                async with time_limit(STATUS_TIMEOUT_SECONDS):
                    return await others.call(name, "certificate-status", argument=None, returns=ServerStatus)
            return ServerStatus(name=name)

        return await gather(*map(request, others.names()))

    async def _ready_servers(self) -> Sequence[ServerStatus]:
        """Return the status of all servers, or raise ServiceUnavailable unless they are all ready."""
        others = await self._other_statuses()
        servers = (self._status(), *others)
        if offline := [each.name for each in servers if not each.is_ready]:
            raise ServiceUnavailable(
                f"all servers must be ready to rotate certificates. Start {', '.join(offline)} and try "
                "again. Remove a lost or stolen server with: edgekube admin etcd remove NAME"
            )
        return servers

    async def _adopt(self, rotation: Rotation) -> None:
        if should_adopt(self._rotation, rotation) and rotation.belongs_to(self._authority):
            self._save(rotation)

    async def _reissue(self) -> None:
        self._server.reissue_certificates()

    async def _handle_check(self, _request: Request) -> Response:
        servers = (*await self._other_statuses(), self._status())
        return json_response({"servers": sorted(servers, key=lambda each: each.name)})

    async def _handle_reissue(self, _request: Request) -> Response:
        _own, *others = servers = await self._ready_servers()
        if self._others:
            for each in others:
                await self._others.call(each.name, "reissue-certificates", argument=None, returns=object)
        try:
            await self._reissue()
        except OSError as error:
            raise ServiceUnavailable(f"cannot write the new certificates: {error}") from error
        return json_response({"servers": sorted(each.name for each in servers)})

    async def _handle_start(self, request: Request) -> Response:
        seconds = json_body(request, _RotationRequest).overlap_seconds
        if any(each.phase is not Phase.COMPLETE for each in await self._ready_servers()):
            raise Conflict(
                "a CA rotation is already in progress. To complete it now, run: "
                "sudo edgekube admin certificate rotate-ca --finish. After a theft, use --overlap 0 instead, "
                "which also replaces the keys of that rotation"
            )
        now = datetime.now(UTC)
        return self._respond(ca_rotation.new_rotation(self._paths.root, overlap_seconds=seconds, now=now))

    async def _handle_finish(self, _request: Request) -> Response:
        if not self._rotation.id:
            raise Conflict("no CA rotation has been started. To start one, omit --finish")
        return self._respond(replace(self._rotation, overlap_seconds=0.0))

    def _respond(self, rotation: Rotation) -> Response:
        try:
            self._save(rotation)
        except OSError as error:
            raise ServiceUnavailable(f"cannot save the state of the CA rotation: {error}") from error
        return json_response({"rotation": rotation.id})


def _certificates(paths: ServerPaths) -> tuple[CertificateInfo, ...]:
    """Describe each certificate of the server that has a key. A damaged one is omitted."""
    found = []
    keys = (*paths.tls.glob("*.key"), *paths.tls.glob(f"{COPIES}/*.key"))
    for name in sorted({key.stem for key in keys}):
        with suppress(OSError, ValueError, DamagedFile):
            pem = pki.first_certificate(read_mirrored(paths.tls / f"{name}.crt"))
            found.append(CertificateInfo(name=name, subject=pki.common_name(pem), expires=pki.not_after(pem)))
    return tuple(found)


def _stalled_problem(obstacle: str) -> Problem:
    return Problem(
        reason=STALLED,
        message=f"The CA rotation cannot continue, so old credentials may still be valid: {obstacle}",
    )
