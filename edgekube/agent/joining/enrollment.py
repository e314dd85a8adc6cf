"""Make one attempt to join: find servers, send each a request, and decide which one to trust.

A node that knows a CA hash, from its token or from an earlier join, trusts no other CA. After a CA
rotation, a server that this CA verifies sends the new CA, and the node trusts only the new one from then on.

A node without a CA hash can join only with `--insecure-join`. If it has seen only one cluster, it trusts that
cluster. If it has seen several, it trusts the cluster whose administrator entered the PIN that the node shows
while it joins.
"""

import contextlib
import hmac
import random
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from edgekube.agent.joining.identity import Applicant, read_credential
from edgekube.api.edge.join_codes import pin_of, pin_proof, printable, short_code
from edgekube.config.joining import trust
from edgekube.config.joining.client import (
    JoinRefused,
    ServerUnavailable,
    decode_response,
    fetch_authority,
    send_request,
)
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.joining.messages import JoinAnswer, JoinPending, JoinRequest
from edgekube.lib import pki
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net.hosts import is_loopback

MAX_SERVERS = 16
"""The maximum number of discovered servers to contact in one attempt.

If there are more, a random sample is used.
"""
SEARCHES_BEFORE_TRUST = 3
"""The number of successful LAN searches before a single cluster is trusted.

With fewer, packet loss could make an impostor look like the only cluster.
"""


class Candidate(NamedTuple):
    """A server that the node may try to join.

    `authority` is the required CA hash, or "" to accept any CA. `coap_host` is the address from which the
    server answered LAN discovery, or "" if its URL was configured.
    """

    url: str
    authority: str
    coap_host: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerReply:
    """The result of sending a join request to one server.

    `certificate` is the server's CA certificate. It is empty if the server could not be verified over TLS.
    """

    server: Candidate
    certificate: bytes = b""
    answer: JoinAnswer | JoinPending | None = None
    problem: str = ""


@dataclass(frozen=True, slots=True)
class WaitingStatus:
    """A message that explains why the node has not joined a cluster yet.

    It comes with the verification codes of the node's join requests, which also appear in the message.
    """

    text: str
    codes: tuple[str, ...] = ()
    has_verified_response: bool = False
    """Whether a server that was verified over TLS has responded."""


class Enrollment:
    """The state of a node's repeated attempts to join a cluster.

    Args:
        applicant: The node's key and certificate signing request.
        urls: The URLs of the configured servers.
        searches: Whether to also search for servers on the LAN.
    """

    def __init__(self, applicant: Applicant, urls: Sequence[str], *, searches: bool) -> None:
        self._applicant = applicant
        self._urls = urls
        self._searches = searches
        self._clusters: set[str] = set()
        """The hashes of the first two CAs that were seen.

        They are never forgotten, so an attacker gains nothing by blocking the real server later.
        """
        self._search_count = 0
        self._verified: dict[Candidate, bytes] = {}

    def attempt(self, token: JoinToken | None, *, is_overdue: bool = False) -> WaitingStatus | None:
        """Send one join request to every candidate server.

        Args:
            token: The node's join token, if it has one.
            is_overdue: Whether the configured servers have had enough time to start. If none of them
                responded to the last attempt, a node that knows its cluster's CA then also searches the LAN.

        Returns:
            None if the node has joined and saved the result. Otherwise, the reason why the node is still
            waiting.

        Raises:
            ProblemError: There is no token, and the node has lost the CA hash of its cluster.
            OSError: The node's files cannot be read or written.
        """
        pinned = trust.pinned_authority(token, self._applicant.paths)
        servers = [Candidate(url, pinned) for url in self._urls]
        if self._searches or (is_overdue and pinned and self._may_have_moved()):
            servers += [each for each in self._search(pinned) if each.url not in self._urls]
        request = self._request(token, needs_pin=not pinned and len(self._clusters) > 1)
        with ThreadPoolExecutor(MAX_SERVERS) as pool:
            replies = list(
                pool.map(lambda server: self._contact(server, request, is_pinned=bool(pinned)), servers)
            )
        self._verified = {
            server: reply.certificate
            for server, reply in zip(servers, replies, strict=True)
            if reply.certificate
        }
        for certificate in self._verified.values():
            self._record_cluster(pki.fingerprint(certificate))
        for reply in replies:
            if isinstance(reply.answer, JoinAnswer) and (
                pinned or self._is_trusted(reply.server, reply.answer)
            ):
                self._applicant.save(reply.answer, server=reply.server.url)
                return None
        return self._status(replies, request)

    def _may_have_moved(self) -> bool:
        """Return whether no configured server has responded, and none of them is on this machine."""
        responded = {server.url for server in self._verified}
        return not any(url in responded or is_loopback(urlsplit(url).hostname or "") for url in self._urls)

    def _record_cluster(self, authority: str) -> None:
        if len(self._clusters) < 2:
            self._clusters.add(authority)

    def _request(self, token: JoinToken | None, *, needs_pin: bool) -> JoinRequest:
        board = self._applicant
        end = certificate = None
        if board.is_member:
            # A lost certificate counts as expired.
            certificate = read_credential(board.paths.broker_certificate)
            end = pki.not_after(certificate).timestamp() if certificate else 0.0
        return JoinRequest(
            csr=board.csr,
            model=board.model,
            token=token.bearer if token else "",
            needs_pin=needs_pin,
            certificate_end=end,
            certificate=(certificate or b"").decode(),
            token_authority=token.authority if token else "",
        )

    def _search(self, pinned: str) -> list[Candidate]:
        """Discover servers on the LAN. If `pinned` is not "", keep only those that have or had that CA."""
        from edgekube.host.board.interfaces import lan_interfaces  # noqa: PLC0415 - only needed for LAN discovery
        from edgekube.protocol.coap.search import find_servers  # noqa: PLC0415

        offers = find_servers(lan_interfaces())
        self._search_count += bool(offers)
        for offer in offers:
            self._record_cluster(offer.authority)
        found = {
            Candidate(offer.url, pinned or offer.authority, host)
            for offer, host in offers.items()
            if not pinned or offer.lists(pinned)
        }
        # Also contact the servers that responded last time, even if this search missed them.
        previous = [each for each in self._verified if each.coap_host and pinned in {"", each.authority}]
        distinct = list({each[:2]: each for each in (*found, *previous)}.values())
        return sorted(random.sample(distinct, min(len(distinct), MAX_SERVERS)))

    def _contact(self, server: Candidate, request: JoinRequest, *, is_pinned: bool) -> ServerReply:
        """Verify one server, send it the join request and return the result."""
        reply = ServerReply(server=server)
        known = self._verified.get(server)
        if server.coap_host and not known and not request.token and not self._applicant.is_member:
            reply = replace(reply, answer=_request_over_coap(server.coap_host, request))
        certificate = b""
        try:
            certificate = known or fetch_authority(server.url, server.authority)
            answer = self._send(server.url, certificate, request=request)
        except ServerUnavailable as error:
            return replace(reply, problem=str(error))
        except JoinRefused as error:
            return ServerReply(server=server, certificate=certificate, problem=str(error))
        member = self._applicant.member
        if (
            member
            and isinstance(answer, JoinAnswer)
            and answer.facts.server_id in member.facts.replaced_servers
        ):
            return ServerReply(server=server, problem="was replaced by another server")
        verified = server._replace(authority=pki.fingerprint(certificate))
        # An unverified server could name another cluster's CA here, to show that cluster's verification code.
        if is_pinned and isinstance(answer, JoinPending) and answer.authority:
            verified = server._replace(authority=answer.authority)
        return ServerReply(server=verified, certificate=certificate, answer=answer)

    def _send(self, url: str, authority: bytes, *, request: JoinRequest) -> JoinAnswer | JoinPending:
        """Send the join request. If the broker certificate is lost, authenticate with the API certificate.

        The server then replaces the lost certificate without approval. If the API certificate is lost or has
        expired too, an administrator must approve the request.
        """
        paths = self._applicant.paths
        if request.certificate_end == 0 and read_credential(paths.api_certificate):
            with contextlib.suppress(ServerUnavailable, JoinRefused):
                return send_request(
                    url, authority, request=request, client=(paths.api_certificate, paths.key)
                )
        return send_request(url, authority, request=request)

    def _is_trusted(self, server: Candidate, answer: JoinAnswer) -> bool:
        """Decide whether to accept a server's approval of this node's join request.

        This check applies only to a node that does not know the hash of its cluster's CA in advance.
        """
        if not server.coap_host and len(self._clusters) == 1:
            return True  # The owner configured this URL, and no other cluster has responded.
        proof = pin_proof(pin_of(self._applicant.key), server.authority)
        is_alone = len(self._clusters) == 1 and self._search_count >= SEARCHES_BEFORE_TRUST
        return is_alone or hmac.compare_digest(proof.encode(), answer.pin_proof.encode())

    def _status(self, replies: Sequence[ServerReply], request: JoinRequest) -> WaitingStatus:
        """Build the message that explains to the user why this node is still waiting to join."""
        board = self._applicant
        codes = []
        lines = _introduction(board)
        pin = f" --pin {pin_of(board.key)}" if request.needs_pin else ""
        if pin:
            lines.append(
                "several clusters were found on this LAN. This node joins the cluster whose "
                "administrator approves it with the node's PIN"
            )
        approved = (
            "approved without the board's PIN"
            if pin
            else "approved; checking for other clusters on this LAN before joining"
        )
        verified = {reply.server.authority for reply in replies if reply.certificate}
        for reply in replies:
            url = reply.server.url
            answer = reply.answer
            if not reply.certificate and reply.server.authority in verified:
                continue
            if reply.problem:
                lines.append(f"{url}: {reply.problem}")
            if answer is None:
                continue
            if isinstance(answer, JoinAnswer) and not pin:
                lines.append(f"{url}: approved; making sure that no other cluster answers on this LAN")
                continue
            code = short_code(pki.key_fingerprint(board.key), answer.nonce, authority=reply.server.authority)
            if code not in codes:
                codes.append(code)
                reason = answer.message if isinstance(answer, JoinPending) else approved
                existing_node = answer.existing_node if isinstance(answer, JoinPending) else ""
                lines.append(f"{url}: {printable(reason, 400)}")
                lines += _approval_lines(code, pin, existing_node=existing_node)
        if not replies:
            others = (
                ", except for servers whose CA is not the one that this node trusts" if self._clusters else ""
            )
            lines.append(f"no server answers on this LAN (CoAP, UDP port 5683){others}")
        return WaitingStatus("\n".join(lines), tuple(codes), has_verified_response=bool(verified))


def _approval_lines(code: str, pin_flag: str, *, existing_node: str) -> list[str]:
    """Return the lines of the waiting message that show how to approve this node.

    If a Node already has this machine's name or serial number, only the user knows whether to replace it.
    """
    command = f"edgekube node approve {code}{pin_flag}"
    if not existing_node:
        return [f"  code {code}; to approve it: {command}"]
    return [
        f"  code {code}; to replace the node {existing_node}: {command} --name {existing_node} --replace",
        f"  to add a new node instead: {command} --name NEW",
    ]


def _introduction(board: Applicant) -> list[str]:
    """Return the first lines of the waiting message, which explain why the node sends join requests."""
    if board.is_member:
        return [f"{board.name} cannot connect to its cluster"]
    lines = [f"{board.name} has not joined a cluster"]
    if board.member is not None:
        lines.append(
            f"this SD card was moved or copied from the board {board.member.node_name}, so "
            "this board joins with a new key"
            if board.is_copied
            else f"{board.paths.key} is damaged or missing, so this node joins with a new key"
        )
    return lines


def _request_over_coap(host: str, request: JoinRequest) -> JoinPending | None:
    """Send a join request over CoAP, which works even if the node has only a link-local address.

    Returns:
        The server's response if it says that approval is pending, or else None. Other responses are ignored
        because CoAP is not authenticated.
    """
    from edgekube.protocol.coap.search import post_application  # noqa: PLC0415 - only for discovery

    with contextlib.suppress(EdgekubeError):
        answer = decode_response(*post_application(host, msgspec.json.encode(request)))
        if isinstance(answer, JoinPending):
            return answer
    return None
