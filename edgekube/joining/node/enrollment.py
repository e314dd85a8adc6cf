"""
One attempt of a board to join: find servers, ask them, and decide whom to believe.

A node that knows a CA's hash, from its token or from an earlier join, trusts no other CA.
A node that knows none gets here only with `--insecure-join`. It trusts the only cluster that it has seen.
If it has seen several, it trusts the one whose administrator entered its PIN.
"""

import contextlib
import hmac
import random
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import NamedTuple

import msgspec

from edgekube.api.edge.join_codes import pin_of, pin_proof, printable, short_code
from edgekube.joining.messages import JoinAnswer, JoinPending, JoinRequest
from edgekube.joining.node.applicant import Applicant
from edgekube.joining.node.client import JoinRefused, ServerAway, fetch_authority, read_answer, send_request
from edgekube.lib import pki
from edgekube.lib.errors import EdgekubeError
from edgekube.security.join_tokens import JoinToken

MAX_SERVERS = 16
"""Asked in one attempt; of more, a random choice."""
SEARCHES_BEFORE_TRUST = 3
"""Lost packets must not make an impostor look like the only cluster."""


class Candidate(NamedTuple):
    """A server's URL, the hash its CA must have ("": any), and where it answers CoAP ("": it was not found so)."""

    url: str
    authority: str
    coap_host: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerReply:
    """What came of asking one server; `certificate` is its CA's, if TLS has proved that it is."""

    server: Candidate
    certificate: bytes = b""
    answer: JoinAnswer | JoinPending | None = None
    problem: str = ""


@dataclass(frozen=True, slots=True)
class WaitingStatus:
    """Why the board has not joined, for people, and the short codes in that text."""

    text: str
    codes: tuple[str, ...] = ()
    is_answered: bool = False
    """Whether a server that has proved its CA said so."""


class Enrollment:
    """Asks the servers at `urls`, and with `searches` those on the LAN."""

    def __init__(self, applicant: Applicant, urls: Sequence[str], *, searches: bool) -> None:
        self._applicant = applicant
        self._urls = urls
        self._searches = searches
        self._clusters: set[str] = set()
        """Hashes of the first two CAs that were seen: who silences a rival later gains nothing."""
        self._search_count = 0
        self._verified: dict[Candidate, bytes] = {}

    def attempt(self, token: JoinToken | None) -> WaitingStatus | None:
        """Ask once; return None when the board has joined and saved its membership. Raises OSError."""
        pinned = token.authority if token else self._known_authority()
        servers = [Candidate(url, pinned) for url in self._urls]
        if self._searches:
            servers += [each for each in self._search(pinned) if each.url not in self._urls]
        request = self._request(token, needs_pin=not pinned and len(self._clusters) > 1)
        with ThreadPoolExecutor(MAX_SERVERS) as pool:
            replies = list(pool.map(lambda server: self._ask(server, request), servers))
        self._verified = {
            server: reply.certificate
            for server, reply in zip(servers, replies, strict=True)
            if reply.certificate
        }
        for certificate in self._verified.values():
            self._note_cluster(pki.fingerprint(certificate))
        for reply in replies:
            if isinstance(reply.answer, JoinAnswer) and (
                pinned or self._is_believed(reply.server, reply.answer)
            ):
                self._applicant.save(reply.answer, reply.certificate, server=reply.server.url)
                return None
        return self._status(replies, request)

    def _note_cluster(self, authority: str) -> None:
        if len(self._clusters) < 2:
            self._clusters.add(authority)

    def _known_authority(self) -> str:
        """Return the hash of the stored CA, which still applies after the membership was deleted or damaged."""
        certificate = self._applicant.paths.api_authority
        if self._applicant.member is None and not certificate.exists():
            return ""
        return pki.fingerprint(certificate.read_bytes())

    def _request(self, token: JoinToken | None, *, needs_pin: bool) -> JoinRequest:
        board = self._applicant
        end = (
            pki.not_after(board.paths.broker_certificate.read_bytes()).timestamp()
            if board.is_member
            else None
        )
        return JoinRequest(board.csr, board.model, token.bearer if token else "", needs_pin, end)

    def _search(self, pinned: str) -> list[Candidate]:
        from edgekube.board.interfaces import lan_interfaces  # noqa: PLC0415 - not for who was told its server
        from edgekube.transport.coap.search import find_servers  # noqa: PLC0415

        offers = find_servers(lan_interfaces())
        self._search_count += bool(offers)
        for offer in offers:
            self._note_cluster(offer.authority)
        found = {
            Candidate(offer.url, offer.authority, host)
            for offer, host in offers.items()
            if pinned in {"", offer.authority}
        }
        # Who answered last time is asked although this search has missed it.
        kept = [each for each in self._verified if each.coap_host and pinned in {"", each.authority}]
        distinct = list({each[:2]: each for each in (*found, *kept)}.values())
        return sorted(random.sample(distinct, min(len(distinct), MAX_SERVERS)))

    def _ask(self, server: Candidate, request: JoinRequest) -> ServerReply:
        reply = ServerReply(server=server)
        known = self._verified.get(server)
        if server.coap_host and not known and not request.token and not self._applicant.is_member:
            reply = replace(reply, answer=_apply_by_coap(server.coap_host, request))
        certificate = b""
        try:
            certificate = known or fetch_authority(server.url, server.authority)
            answer = send_request(server.url, certificate, request=request)
        except ServerAway as error:
            return replace(reply, problem=str(error))
        except JoinRefused as error:
            return ServerReply(server=server, certificate=certificate, problem=str(error))
        proved = server._replace(authority=pki.fingerprint(certificate))
        return ServerReply(server=proved, certificate=certificate, answer=answer)

    def _is_believed(self, server: Candidate, answer: JoinAnswer) -> bool:
        if not server.coap_host and len(self._clusters) == 1:
            return True  # Its owner named the address, and nobody else has answered there.
        proof = pin_proof(pin_of(self._applicant.key), server.authority)
        is_alone = len(self._clusters) == 1 and self._search_count >= SEARCHES_BEFORE_TRUST
        return is_alone or hmac.compare_digest(proof.encode(), answer.pin_proof.encode())

    def _status(self, replies: Sequence[ServerReply], request: JoinRequest) -> WaitingStatus:
        board = self._applicant
        codes = []
        lines = [
            f"{board.name} cannot connect to its cluster"
            if board.is_member
            else f"{board.name} has not joined a cluster"
        ]
        if board.member is not None and not board.is_member:
            lines.append(
                f"this card was moved or copied from the board {board.member.node_name}: it joins with a new key"
            )
        pin = f" --pin {pin_of(board.key)}" if request.needs_pin else ""
        if pin:
            lines.append(
                "several clusters answer on this LAN: it joins the one that approves it with its PIN"
            )
        approved = "approved without the board's PIN" if pin else "approved; listening for other clusters"
        proved = {reply.server.authority for reply in replies if reply.certificate}
        for reply in replies:
            url = reply.server.url
            answer = reply.answer
            if not reply.certificate and reply.server.authority in proved:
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
                why = answer.message if isinstance(answer, JoinPending) else approved
                lines += [
                    f"{url}: {printable(why, 400)}",
                    f"  code {code}; to approve it: edgekube board approve {code}{pin}",
                ]
        if not replies:
            others = "; those that do have another CA than the one it knows" if self._clusters else ""
            lines.append(f"no server answers on this LAN (CoAP, UDP port 5683){others}")
        return WaitingStatus("\n".join(lines), tuple(codes), is_answered=bool(proved))


def _apply_by_coap(host: str, request: JoinRequest) -> JoinPending | None:
    """Leave the application, which needs a link-local address only; nothing but "wait" is believed of the answer."""
    from edgekube.transport.coap.search import post_application  # noqa: PLC0415 - as above

    with contextlib.suppress(EdgekubeError):
        answer = read_answer(*post_application(host, msgspec.json.encode(request)))
        if isinstance(answer, JoinPending):
            return answer
    return None
