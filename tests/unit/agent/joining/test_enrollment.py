"""Tests of the servers whose approval a board without a join token accepts."""

from unittest.mock import Mock

import pytest

from edgekube.agent.joining import enrollment
from edgekube.api.edge.join_codes import pin_of, pin_proof, short_code
from edgekube.config.joining.client import ServerUnavailable
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.joining.messages import JoinAnswer, JoinPending
from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from edgekube.protocol.coap.protocol import ServerOffer
from tests.support.join_objects import AUTHORITY, FINGERPRINT, NOW, PRIVATE_KEY

AUTHORITIES = {"home": AUTHORITY.certificate, "neighbor": pki.new_authority("neighbor", NOW).certificate}
HASHES = {name: pki.fingerprint(certificate) for name, certificate in AUTHORITIES.items()}


@pytest.fixture
def lan(tmp_path, monkeypatch):
    """Return a LAN with the servers in `offered`. Only `home` approves the board."""
    lan = Mock(offered=["home"], proof="")
    lan.board = Mock(paths=AgentPaths(tmp_path), key=PRIVATE_KEY, is_member=False, member=None)
    lan.coap.return_value = None
    lan.fetch.side_effect = lambda url, _expected: AUTHORITIES[url]

    def send(url, _authority, *, request):
        return (
            JoinAnswer("pi", "", "", None, (), pin_proof=lan.proof) if url == "home" else JoinPending("", "")
        )

    def find_servers(_interfaces):
        return {ServerOffer(name, HASHES[name], name, ()): name for name in lan.offered}

    monkeypatch.setattr("edgekube.host.board.interfaces.lan_interfaces", dict)
    monkeypatch.setattr("edgekube.protocol.coap.search.find_servers", find_servers)
    monkeypatch.setattr(enrollment, "fetch_authority", lan.fetch)
    monkeypatch.setattr(enrollment, "send_request", send)
    monkeypatch.setattr(enrollment, "_request_over_coap", lan.coap)
    return lan


def test_only_cluster_on_the_lan_is_trusted_after_three_searches(lan):
    joining = enrollment.Enrollment(lan.board, [], searches=True)
    assert [joining.attempt(None) is None for _ in range(3)] == [False, False, True]
    lan.board.save.assert_called_once()


@pytest.mark.parametrize("urls", [[], ["home"]])
def test_board_that_has_seen_two_clusters_needs_the_proof_of_its_pin_for_that_ca(lan, urls):
    joining = enrollment.Enrollment(lan.board, urls, searches=True)
    lan.offered = ["home", "neighbor"]
    pin = pin_of(PRIVATE_KEY)
    for proof in ("", "", "", pin_proof("wrong", HASHES["home"]), pin_proof(pin, HASHES["neighbor"])):
        lan.proof = proof
        assert "--pin" in joining.attempt(None).text
        lan.offered = ["home"]
    lan.board.save.assert_not_called()
    lan.proof = pin_proof(pin, HASHES["home"])
    assert joining.attempt(None) is None


@pytest.mark.parametrize("urls", [[], ["home"]])
def test_token_is_sent_only_over_tls_to_a_server_with_its_ca(lan, urls):
    lan.offered = ["home", "neighbor"]
    token = JoinToken.new(HASHES["home"])
    assert enrollment.Enrollment(lan.board, urls, searches=True).attempt(token) is None
    lan.fetch.assert_called_once_with("home", HASHES["home"])
    lan.coap.assert_not_called()


def test_offer_that_claims_a_ca_rotation_is_verified_with_the_ca_of_the_token(lan, monkeypatch):
    offer = ServerOffer("neighbor", HASHES["neighbor"], "neighbor", (HASHES["home"],))
    monkeypatch.setattr("edgekube.protocol.coap.search.find_servers", lambda _interfaces: {offer: "neighbor"})
    enrollment.Enrollment(lan.board, [], searches=True).attempt(JoinToken.new(HASHES["home"]))
    lan.fetch.assert_called_once_with("neighbor", HASHES["home"])


@pytest.mark.parametrize("has_token", [False, True])
def test_unverified_server_cannot_choose_the_ca_in_the_approval_code(lan, monkeypatch, has_token):
    monkeypatch.setattr(enrollment, "send_request", Mock(return_value=JoinPending("nonce", "", "claimed")))
    token = JoinToken.new(HASHES["home"]) if has_token else None
    status = enrollment.Enrollment(lan.board, ["home"], searches=False).attempt(token)
    authority = "claimed" if has_token else HASHES["home"]
    assert status.codes == (short_code(FINGERPRINT, "nonce", authority=authority),)


def test_approval_over_coap_is_ignored(monkeypatch):
    pending = JoinPending("", "")
    monkeypatch.setattr("edgekube.protocol.coap.search.post_application", Mock(return_value=()))
    monkeypatch.setattr(
        enrollment, "decode_response", Mock(side_effect=[pending, JoinAnswer("pi", "", "", None, ())])
    )
    assert [enrollment._request_over_coap("host", None) for _ in range(2)] == [pending, None]


@pytest.mark.parametrize(
    ("url", "has_token", "joins"),
    [
        ("https://192.0.2.1:6443", True, True),
        ("https://192.0.2.1:6443", False, False),
        ("https://127.0.0.1:6443", True, False),
    ],
)
def test_board_that_knows_its_ca_searches_for_a_server_that_has_moved(lan, url, has_token, joins):
    def fetch(address, _expected):
        if address == url:
            raise ServerUnavailable("no route to host")
        return AUTHORITIES[address]

    lan.fetch.side_effect = fetch
    lan.offered = ["home", "neighbor"]
    token = JoinToken.new(HASHES["home"]) if has_token else None
    joining = enrollment.Enrollment(lan.board, [url], searches=False)
    assert "no route to host" in joining.attempt(token).text
    assert (joining.attempt(token, is_overdue=True) is None) == joins
    assert {call.args[0] for call in lan.fetch.call_args_list} == ({url, "home"} if joins else {url})


def test_board_does_not_search_while_its_configured_server_responds(lan):
    lan.offered = ["neighbor"]
    token = JoinToken.new(HASHES["neighbor"])
    lan.fetch.side_effect = lambda _url, _expected: AUTHORITIES["neighbor"]
    joining = enrollment.Enrollment(lan.board, ["https://192.0.2.1:6443"], searches=False)
    for is_overdue in (False, True):
        assert joining.attempt(token, is_overdue=is_overdue).codes
    lan.fetch.assert_called_once()


@pytest.mark.parametrize(("urls", "joins"), [(["home"], True), (["home", "neighbor"], False)])
def test_configured_servers_are_trusted_without_a_pin_only_if_they_are_one_cluster(lan, urls, joins):
    assert (enrollment.Enrollment(lan.board, urls, searches=False).attempt(None) is None) == joins


def test_token_that_arrives_later_is_not_sent_to_a_cluster_that_responded_before(lan, monkeypatch):
    send = Mock(return_value=JoinPending("", ""))
    monkeypatch.setattr(enrollment, "send_request", send)
    lan.offered = ["home", "neighbor"]
    joining = enrollment.Enrollment(lan.board, [], searches=True)
    assert len(joining.attempt(None).codes) == 2
    send.reset_mock()
    status = joining.attempt(JoinToken.new(HASHES["home"]))
    assert [call.args[0] for call in send.call_args_list] == ["home"]
    assert send.call_args.kwargs["request"].token_authority == HASHES["home"]
    assert status.codes == (short_code(FINGERPRINT, "", authority=HASHES["home"]),)
    assert "--pin" not in status.text


@pytest.mark.parametrize("is_member", [False, True])
def test_only_a_new_board_applies_over_coap_if_it_cannot_connect(lan, is_member):
    lan.board.is_member = is_member
    lan.fetch.side_effect = ServerUnavailable("no route to host")
    lan.coap.return_value = JoinPending("nonce", "")
    status = enrollment.Enrollment(lan.board, [], searches=True).attempt(None)
    assert len(status.codes) == (0 if is_member else 1)


def test_code_from_an_unverified_host_is_hidden_if_a_server_with_that_ca_is_verified(lan):
    def fetch(url, _expected):
        if url == "home":
            raise ServerUnavailable("certificate verify failed")
        return AUTHORITIES["home"]

    lan.fetch.side_effect = fetch
    lan.coap.return_value = JoinPending("forged", "")
    status = enrollment.Enrollment(lan.board, ["configured"], searches=True).attempt(None)
    assert status.codes == (short_code(FINGERPRINT, "", authority=HASHES["home"]),)


@pytest.mark.parametrize(("existing_node", "flags"), [("", ""), ("shed", " --name shed --replace")])
def test_waiting_board_shows_the_reason_and_the_command_that_approves_it(
    lan, monkeypatch, existing_node, flags
):
    monkeypatch.setattr(
        enrollment, "send_request", Mock(return_value=JoinPending("", "token expired", "", existing_node))
    )
    status = enrollment.Enrollment(lan.board, ["home"], searches=False).attempt(None)
    assert "home: token expired" in status.text
    assert f"edgekube node approve {status.codes[0]}{flags}\n" in f"{status.text}\n"


@pytest.mark.parametrize("offered", [[], ["neighbor"]])
def test_board_reports_that_no_server_of_its_cluster_responds(lan, offered):
    lan.offered = offered
    status = enrollment.Enrollment(lan.board, [], searches=True).attempt(JoinToken.new(HASHES["home"]))
    assert "no server answers" in status.text
    assert ("except for servers whose CA" in status.text) == bool(offered)
