"""Sends alerts with the real Apprise to stand-ins for ntfy, Telegram, a webhook and a mail server."""

import email
import email.policy
import ssl
from contextlib import suppress
from socketserver import StreamRequestHandler

import pytest

from edgekube.lib import pki
from edgekube.lib.clock import utcnow
from edgekube.server.alerts.delivery import Delivery, DeliveryError
from edgekube.server.alerts.message import Message
from tests.support.alerts import Webhook, receiving
from tests.support.dashboards import isolated

__all__ = ["isolated"]

pytestmark = pytest.mark.usefixtures("isolated")
MESSAGE = Message(title="farm: 1 new problem", body="FAIL: 85 °C\n<b>hot</b> & 'dry'", type="failure")
NTFY = {"topic": "Barn_7", "title": MESSAGE.title, "message": MESSAGE.body}


class Proxy(Webhook):
    """An HTTP proxy that responds in place of every host."""

    def do_CONNECT(self):  # noqa: N802 - http.server looks up this name
        self.send_response(200)
        self.end_headers()
        with self.server.tls.wrap_socket(self.connection, server_side=True) as connection:
            Webhook(connection, self.client_address, self.server)


class MailServer(StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            if line.lower() == b"data\r\n":
                self.wfile.write(b"354 continue\r\n")
                self.server.received.append(b"".join(iter(self.rfile.readline, b".\r\n")))
            self.wfile.write(b"550 unknown user\r\n" if b"<typo@" in line else b"250 ok\r\n")


@pytest.fixture
def internet(isolated, tmp_path, monkeypatch):
    pki.new_authority("internet", utcnow()).save(tmp_path / "crt", tmp_path / "key")
    with receiving(Proxy) as proxy:
        proxy.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        proxy.tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")
        monkeypatch.setenv("https_proxy", f"http://{proxy.address}")
        yield proxy


async def send(url):
    delivery = Delivery()
    await delivery.send(await delivery.resolve(url), MESSAGE)


@pytest.mark.parametrize("host", ["ntfy.sh", "ntfy.example.com:8443"])
async def test_address_of_an_ntfy_topic(internet, host):
    await send(f"https://{host}/Barn_7?verify=no")
    assert internet.received == [(host, "/", NTFY)]


async def test_telegram_receives_escaped_text(internet):
    await send("tgram://123456789:abc_DEF-1/-1001234?verify=no")
    ((host, path, body),) = internet.received
    assert (host, path, body["chat_id"]) == (
        "api.telegram.org",
        "/bot123456789:abc_DEF-1/sendMessage",
        -1001234,
    )
    assert body["text"].splitlines() == [
        "<b>farm: 1 new problem</b>",
        "FAIL: 85 °C",
        "&lt;b&gt;hot&lt;/b&gt; &amp; 'dry'",
    ]


@pytest.mark.parametrize("path", ["/api/Hook-1/", "/hook?Token=a%2Bb%3D&format=x"])
async def test_plain_webhook_keeps_its_path_and_query(path):
    with receiving() as webhook:
        await send(f"http://{webhook.address}{path}")
    ((_, received, body),) = webhook.received
    assert (received, body["message"], body["type"]) == (path, MESSAGE.body, "failure")


async def test_email():
    with receiving(MailServer) as server:
        url = f"mailto://{server.address}?from=pi@example.com&to="
        await send(url + "owner@example.com")
        with pytest.raises(DeliveryError, match=r"^the mail server responded with SMTP status 550$"):
            await send(url + "typo@example.com")
    (mail,) = (email.message_from_bytes(each, policy=email.policy.default) for each in server.received)
    assert (mail["To"], mail["Subject"].split()) == ("owner@example.com", MESSAGE.title.split())
    assert "&lt;b&gt;hot" in mail.get_body().get_content()


@pytest.mark.parametrize("mode", ["ssl", "starttls"])
async def test_email_is_sent_to_an_untrusted_server_only_on_request(internet, mode):
    class TlsMailServer(MailServer):
        def handle(self):
            if mode == "starttls":
                for response in (b"220 ready\r\n", b"250-ok\r\n250 STARTTLS\r\n"):
                    self.wfile.write(response)
                    self.rfile.readline()
                self.wfile.write(b"220 ready\r\n")
            with suppress(OSError), internet.tls.wrap_socket(self.connection, server_side=True) as connection:
                if mode == "starttls":
                    connection.recv(1024)
                MailServer(connection, self.client_address, self.server)

    with receiving(TlsMailServer) as server:
        url = f"mailtos://{server.address}?from=pi@example.com&mode={mode}"
        with pytest.raises(DeliveryError, match="does not trust the TLS certificate"):
            await send(url)
        await send(url + "&verify=no")
    assert len(server.received) == 1


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("nfty://hunter2", "does not accept the URL"),
        ("tgram://hunter2", "does not accept the URL"),
        ("https://ntfy.example.com", "lacks an ntfy topic"),
        ("https://example.com/hunter2", "does not trust the TLS certificate"),
        ("json://127.0.0.1:9/hunter2", "connection was refused"),
        ("mailtos://pi:hunter2@example.com?smtp=smtp.example.com", "host name could not be resolved"),
    ],
)
async def test_mistake_is_named_without_the_url(internet, url, cause):
    with pytest.raises(DeliveryError, match=cause) as error:
        await send(url)
    assert "hunter2" not in str(error.value)
    assert internet.received == []
