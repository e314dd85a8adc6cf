"""Tests that run a real HAProxy between real clients and servers on the loopback interface."""

import asyncio
import os
import shutil
import signal
import socket
import ssl
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from h2.connection import H2Connection
from h2.events import ResponseReceived

from edgekube.api.resource import Key
from edgekube.api.types import core_v1, networking_v1
from edgekube.host.network.sysctl import has_ipv6
from edgekube.lib import pki
from edgekube.lib.aio import abort
from edgekube.lib.net.tls import unverified_context
from edgekube.lib.problems import Subject
from edgekube.lib.process.liveness import children_of
from edgekube.server.ingress.annotations import BackendSettings
from edgekube.server.ingress.backend_health import BackendHealth
from edgekube.server.ingress.controller import IngressFailed
from edgekube.server.ingress.haproxy import ProxyOptions
from edgekube.server.ingress.haproxy_process import HaProxy
from edgekube.server.ingress.plan import Route, RoutingTable, VirtualHost, plan
from tests.support.ciphers import created_on
from tests.support.ingress.certificates import GOOD, openssl
from tests.support.ingress.objects import WEB, encoded, ingress, ingress_inputs, klass, rule, to
from tests.support.ports import free_port

# The sample handshake from RFC 6455, section 1.3.
KEY = b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
ACCEPT = b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"


@asynccontextmanager
async def server(name, tls=None):
    """Run a server that replies with its name and the request, and echoes data after an upgrade."""

    async def handle_requests(reader, writer):
        while head := await reader.readuntil(b"\r\n\r\n"):
            if b"upgrade: websocket" in head.lower():
                writer.write(
                    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
                    + ACCEPT
                    + b"\r\n"
                )
                while data := await reader.read(100):
                    writer.write(data)
                break
            body = name.encode() + b"\n" + head
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
            await writer.drain()
        writer.close()

    connections = {}

    async def handle_connection(reader, writer):
        connections[asyncio.current_task()] = writer.transport
        try:
            await handle_requests(reader, writer)
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    listener = await asyncio.start_server(handle_connection, "127.0.0.1", 0, ssl=tls)
    async with listener:
        try:
            yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        finally:
            # HAProxy keeps idle connections, and its worker may outlive the event loop.
            for transport in connections.values():
                if not transport.is_closing():
                    abort(transport)
            await asyncio.gather(*connections, return_exceptions=True)


@pytest.fixture
async def proxy(tmp_path, request):
    """Run HAProxy. The optional parameter holds settings that replace the defaults."""
    assert shutil.which("haproxy"), "apt install haproxy"
    ports = free_port(), free_port()
    settings = dict(getattr(request, "param", {}))
    host = settings.pop("host", "127.0.0.1")
    haproxy = HaProxy(
        ProxyOptions(
            directory=tmp_path,
            http=f"{host}:{ports[0]}",
            https=f"{host}:{ports[1]}",
            connections=100,
            **settings,
        )
    )
    haproxy.ports = ports
    task = asyncio.create_task(haproxy.run())
    yield haproxy
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def site(host, *routes, **more):
    return VirtualHost(
        host, tuple(sorted(Route(kind, -len(path), path, backend) for kind, path, backend in routes)), **more
    )


async def raw_response(proxy, host, path="/", *, tls=None, extra="", body="", source="127.0.0.1"):
    port = proxy.ports[1 if tls else 0]
    async with asyncio.timeout(10):
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=tls, server_hostname=host if tls else None, local_addr=(source, 0)
        )
        writer.write(
            f"GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{extra}\r\n{body}".encode()
        )
        answer = (await reader.read(-1)).decode()
        writer.close()
    return answer


async def get(proxy, host, path="/", **options):
    answer = await raw_response(proxy, host, path, **options)
    return answer.split(" ", 2)[1], answer.partition("\r\n\r\n")[2]


async def wait_until_listening(proxy):
    async with asyncio.timeout(20):
        while True:
            try:
                return await get(proxy, "missing")
            except OSError:
                await asyncio.sleep(0.05)


async def test_haproxy_routes_by_host_and_path_and_returns_404_or_503_otherwise(proxy):
    async with server("one") as one, server("two") as two:
        sites = (
            site("a.example.com", (0, "/x", "one"), (1, "/x", "two"), (1, "/", "one")),
            site("*.example.com", (1, "/foo", "two"), (1, "/down", "none")),
        )
        await proxy.serve(RoutingTable(sites, {"one": (one,), "two": (two,), "none": ()}))
        assert (await wait_until_listening(proxy))[0] == "404"
        for host, path, found in (
            ("a.example.com", "/", "one"),
            ("A.example.com:80", "/y", "one"),
            ("a.example.com", "/x", "one"),
            ("a.example.com", "/x/z", "two"),
            ("a.example.com", "/xyz", "one"),
            ("b.example.com", "/foo", "two"),
            ("b.example.com", "/foo?q=/x", "two"),
        ):
            status, body = await get(proxy, host, path)
            assert (status, body.split("\n")[0]) == ("200", found), (host, path)
        for host, path, status in (
            ("b.example.com", "/foobar", "404"),
            ("c.b.example.com", "/foo", "404"),
            ("b.example.com", "/down", "503"),
            ("other.org", "/", "404"),
        ):
            assert (await get(proxy, host, path))[0] == status, (host, path)
        _, body = await get(proxy, "a.example.com")
        assert "x-forwarded-for: 127.0.0.1" in body.lower()
        assert "x-forwarded-proto: http\r" in body.lower()


@pytest.mark.attack("LAN host", "spoofs HTTP forwarding headers")
async def test_ingress_client_cannot_forge_forwarding_headers(proxy):
    headers = (
        "X-Forwarded-For",
        "X-Real-IP",
        "Forwarded",
        "X-Forwarded-Host",
        "X-Forwarded-Proto",
        "X-Forwarded-Prefix",
        "x-forwarded-for",
        "True-Client-IP",
        "CF-Connecting-IP",
        "X-Original-URL",
        "X_Forwarded_For",
        "X-Real_IP",
    )
    async with server("one") as one:
        await proxy.serve(RoutingTable((site("a.example.com", (1, "/", "one")),), {"one": (one,)}))
        await wait_until_listening(proxy)
        extra = "".join(f"{name}: 6.6.6.6\r\n" for name in headers)
        _, body = await get(proxy, "a.example.com", extra=extra)
    assert "6.6.6.6" not in body
    assert "x-forwarded-for: 127.0.0.1\r" in body.lower()
    assert "x-real-ip: 127.0.0.1\r" in body.lower()


@pytest.mark.attack("LAN host", "spoofs HTTP forwarding headers")
@pytest.mark.parametrize(
    "proxy",
    [{"host": "*", "ipv6": has_ipv6(), "trusted_proxies": ("127.0.1.0/24", "10.9.0.0/16")}],
    indirect=True,
)
async def test_only_a_trusted_proxy_can_name_the_client_and_the_scheme(proxy):
    async def send(host, extra, source="127.0.1.1"):
        status, body = await get(proxy, host, extra=f"{extra}\r\n", source=source)
        return status, dict(line.split(": ", 1) for line in body.lower().splitlines() if ": " in line)

    async with server("one") as one:
        sites = (
            site("tls", (1, "/", "one"), redirect=True),
            site("lan", (1, "/", "lan")),
            site("", (1, "/", "one")),
        )
        table = RoutingTable(sites, {"one": (one,), "lan": (one,)})
        await proxy.serve(replace(table, settings={"lan": BackendSettings(allowed=("192.168.0.0/16",))}))
        await wait_until_listening(proxy)
        for forwarded, source, client in (
            ("6.6.6.6, 203.0.113.7", "127.0.1.1", "203.0.113.7"),
            ("6.6.6.6, 2001:db8::7\r\nX-Forwarded-For: 10.9.0.1", "127.0.1.1", "2001:db8::7"),
            ("6.6.6.6, 10.9.0.1, unknown", "127.0.1.1", "127.0.1.1"),
            ("6.6.6.6, 10.9.0.1", "127.0.2.1", "127.0.2.1"),
        ):
            _, headers = await send("h", f"X-Forwarded-For: {forwarded}", source)
            assert headers["x-forwarded-for"] == headers["x-real-ip"] == client
        extra = "X-Forwarded-Proto: https\r\nCF-Connecting-IP: 203.0.113.7\r\nX_Forwarded_For: 6.6.6.6"
        _, headers = await send("tls", extra)
        assert (headers["x-forwarded-proto"], headers["x-forwarded-port"]) == ("https", "443")
        assert "cf-connecting-ip" in headers
        assert "x_forwarded_for" not in headers
        assert (await send("tls", extra, "127.0.2.1"))[0] == "308"
        assert (await send("lan", "X-Forwarded-For: 192.168.1.5"))[0] == "200"
        assert (await send("lan", "X-Forwarded-For: 192.168.1.5, 6.6.6.6"))[0] == "403"
        assert (await send("lan", "X-Forwarded-For: 192.168.1.5", "127.0.2.1"))[0] == "403"
        assert (await send("h", f"Cookie: a={'x' * (32 << 10)}"))[0] == "200"


def certificate(host):
    authority = pki.new_authority("test", datetime.now(UTC))
    pair = pki.issue(authority, pki.Subject(name=host, hosts=(host,)), datetime.now(UTC))
    trust = ssl.create_default_context(cadata=authority.certificate.decode())
    return pair.certificate + pair.key, trust


async def test_haproxy_selects_certificate_by_host_and_redirects_to_https(proxy):
    async with server("one") as one:
        sites = (
            site("a.example.com", (1, "/", "one"), redirect=True),
            site("b.example.com", (1, "/", "one")),
        )
        (pem_a, trust_a) = certificate("a.example.com")
        (pem_b, trust_b) = certificate("b.example.com")
        # A certificate is not used for a.example.com merely because it contains that name.
        impostor, _ = certificate("a.example.com")
        certificates = {"a": (pem_a, ("a.example.com",)), "b": (pem_b, ()), "0": (impostor, ())}
        await proxy.serve(RoutingTable(sites, {"one": (one,)}, certificates))
        await wait_until_listening(proxy)
        for host, trust in (("a.example.com", trust_a), ("b.example.com", trust_b)):
            status, body = await get(proxy, host, tls=trust)
            assert status == "200"
            assert "x-forwarded-proto: https\r" in body.lower()
        assert (await get(proxy, "a.example.com"))[0] == "308"
        assert (await get(proxy, "b.example.com"))[0] == "200"


async def test_redirect_replaces_the_http_port_and_keeps_the_rest_of_the_url(proxy):
    await proxy.serve(RoutingTable((site("", (1, "/a", "nowhere"), redirect=True),)))
    await wait_until_listening(proxy)
    http, https = proxy.ports
    for host in ("web.example", "192.0.2.1", "[2001:db8::80]"):
        for port, new_port in (("", ""), (":", ""), (":80", ""), (f":{http}", f":{https}")):
            for path in ("/a/%2Fb?c=d:80,e", "//other.example/"):
                response = await raw_response(proxy, host + port, path)
                assert f"location: https://{host}{new_port}{path}\r\n" in response
    assert (await get(proxy, ""))[0] == "400"


def ingress_for(path, *, kind="Prefix", host="web.example", settings=(), **fields):
    annotations = {f"nginx.ingress.kubernetes.io/{name}": value for name, value in dict(settings).items()}
    return ingress(rule(host, (path, kind, to())), annotations=annotations, **fields)


@asynccontextmanager
async def serving(proxy, *ingresses):
    """Serve Ingresses whose backends all lead to one local server."""
    async with server("one") as one:
        table = plan(ingress_inputs(*ingresses))
        await proxy.serve(replace(table, backends=dict.fromkeys(table.backends, (one,))))
        await wait_until_listening(proxy)
        yield


@pytest.mark.parametrize(
    ("settings", "status"),
    [
        ({"ssl-redirect": "true"}, "308"),
        ({"force-ssl-redirect": "true"}, "308"),
        ({"allowlist-source-range": "192.0.2.0/24"}, "403"),
        ({"denylist-source-range": "127.0.0.0/8"}, "403"),
        ({"auth-type": "basic"}, "503"),
    ],
)
async def test_annotations_of_an_app_do_not_apply_to_an_acme_challenge(proxy, settings, status):
    folder = "/.well-known/acme-challenge"
    tls = (networking_v1.IngressTLS(hosts=("web.example",)),)
    everyone = {"whitelist-source-range": "0.0.0.0/0,::/0"}
    async with serving(
        proxy,
        ingress_for("/", name="app", settings=settings, tls=tls),
        ingress_for(f"{folder}/To_Ken", kind="Exact", name="solver", settings=everyone),
        ingress_for(f"{folder}/foreign", namespace="other", created="2031-01-01T00:00:00Z"),
    ):
        assert (await get(proxy, "web.example:80", f"{folder}/To_Ken"))[0] == "200"
        for path in ("/", f"{folder}/unknown", f"{folder}/foreign"):
            assert (await get(proxy, "web.example:80", path))[0] == status, path


async def test_ingress_inherits_the_redirect_of_its_host_unless_it_has_its_own_setting(proxy):
    on = {"ssl-redirect": "true"}
    wildcard = (networking_v1.IngressTLS(hosts=("*.example",)),)
    async with serving(
        proxy,
        ingress_for("/", name="a", settings=on, tls=wildcard),
        ingress_for("/plain", name="b", settings={"ssl-redirect": "false"}),
        ingress_for("/plain/inherited", name="c"),
        ingress_for("/", name="d", host="no-tls.test", settings=on),
        ingress_for("/forced", name="e", host="no-tls.test", settings={"force-ssl-redirect": "true"}),
        ingress_for("/", name="f", host="implied.test", settings=on, tls=(networking_v1.IngressTLS(),)),
        ingress_for("/", name="g", host="*.secure.test", settings=on, tls=(networking_v1.IngressTLS(),)),
        ingress_for("/", name="h", host="own.secure.test"),
        ingress_for("/", name="i", host="*.plain.test"),
        ingress_for("/.well-known/acme-challenge/t", name="j", host="new.plain.test"),
    ):
        for host, path, status in (
            ("own.secure.test", "/", "308"),
            ("new.plain.test", "/", "200"),
            ("web.example", "/", "308"),
            ("web.example", "/plain", "200"),
            ("web.example", "/plain/inherited", "308"),
            ("no-tls.test", "/", "200"),
            ("no-tls.test", "/forced", "308"),
            ("implied.test", "/", "308"),
        ):
            assert (await get(proxy, host, path))[0] == status, (host, path)


async def test_haproxy_logs_a_crash_but_no_routine_changes(proxy, capsys, caplog):
    caplog.set_level("INFO")
    for host in ("a.example", "b.example"):
        for servers in (("127.0.0.1:1",), ("127.0.0.1:2",), (), ("127.0.0.1:1",)):
            await proxy.serve(RoutingTable((site(host, (1, "/", "one")),), {"one": servers}))
    async with asyncio.timeout(20):
        while len(workers := children_of(proxy._process.pid)) > 1:
            await get(proxy, "missing")
        await get(proxy, "missing")
        assert capsys.readouterr().err + caplog.text == ""
        os.kill(workers[0], signal.SIGKILL)
        while "exited with code 137" not in caplog.text:
            await asyncio.sleep(0.05)


@pytest.mark.attack("user", "takes over the Ingress host of another namespace")
@pytest.mark.parametrize(
    ("proxy", "expected"),
    [({"prefers_chacha": False}, "AES"), ({"prefers_chacha": True}, "CHACHA20")],
    indirect=["proxy"],
)
async def test_haproxy_uses_chacha_if_either_side_lacks_aes(proxy, expected):
    host = "a.example.com"
    pem, _ = certificate(host)
    await proxy.serve(RoutingTable((site(host, (1, "/", "one")),), {"one": ()}, {"a": (pem, (host,))}))
    await wait_until_listening(proxy)
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        for is_slow, cipher in ((False, expected), (True, "CHACHA20")):
            context = created_on(unverified_context, is_slow=is_slow)
            context.maximum_version = version
            _, writer = await asyncio.open_connection(
                "127.0.0.1", proxy.ports[1], ssl=context, server_hostname=host
            )
            assert cipher in writer.get_extra_info("cipher")[0]
            writer.transport.abort()


async def test_haproxy_serves_the_rsa_certificate_of_a_host_despite_a_foreign_ecdsa_wildcard(proxy):
    shop = "shop.example.com"
    request = ("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "-", "-subj", f"/CN={shop}")
    key, marker, rest = openssl(*request).decode().partition("-----BEGIN CERTIFICATE")
    wildcard, wildcard_trust = certificate("*.example.com")
    chain, end, wildcard_key = wildcard.decode().partition("END CERTIFICATE-----")
    pems = {"shop": (marker + rest, key), "attic": (chain + end, wildcard_key)}
    secrets = {
        Key(namespace, "tls"): core_v1.Secret(data={"tls.crt": encoded(chain), "tls.key": encoded(key)})
        for namespace, (chain, key) in pems.items()
    }
    hosts = {"shop": (shop,), "attic": [f"a{number}.example.com" for number in range(150)]}
    ingresses = [
        ingress(
            *map(rule, hosts[namespace]),
            namespace=namespace,
            tls=(networking_v1.IngressTLS(hosts=(name,), secret_name="tls"),),
        )
        for namespace, name in (("shop", shop), ("attic", "*.example.com"))
    ]
    await proxy.serve(plan(ingress_inputs(*ingresses, secrets=secrets)))
    for host, trust in (
        (shop, ssl.create_default_context(cadata=marker + rest)),
        ("a99.example.com", wildcard_trust),
    ):
        assert (await get(proxy, host, tls=trust))[0] == "404"


async def test_haproxy_reload_keeps_websockets_open_and_loses_no_requests(proxy):
    async with server("one") as one, server("two") as two:
        await proxy.serve(RoutingTable((site("", (1, "/", "one")),), {"one": (one,)}))
        await wait_until_listening(proxy)
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.ports[0])
        writer.write(
            b"GET / HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n" + KEY + b"\r\n"
        )
        assert b"101" in await reader.readuntil(b"\r\n\r\n")
        statuses = []
        stop = asyncio.Event()

        async def send_requests():
            while not stop.is_set():
                status, body = await get(proxy, "h")
                statuses.append((status, body.split("\n")[0]))

        request_task = asyncio.create_task(send_requests())
        for name, address, started in (("two", two, 1), ("one", one, 1), ("two", two, 1), ("one", one, 5)):
            more = {"new": ()} if started > 1 else {}
            await proxy.serve(RoutingTable((site("", (1, "/", "one")),), {"one": (address,), **more}))
            assert f"description: {started}\n" in await proxy._admin_command("show info"), (
                "changing only the servers must not cause a reload"
            )
            while statuses[-1:] != [("200", name)] and not request_task.done():
                await asyncio.sleep(0.01)
        stop.set()
        await request_task
        assert {status for status, _ in statuses} == {"200"}
        assert {name for _, name in statuses} == {"one", "two"}
        writer.write(b"still here")
        assert await reader.readexactly(10) == b"still here"
        writer.close()


async def test_haproxy_keeps_serving_the_previous_ingress_routes_when_new_routes_are_invalid(proxy):
    async with server("one") as one:
        await proxy.serve(RoutingTable((site("a.example.com", (1, "/", "one")),), {"one": (one,)}))
        await wait_until_listening(proxy)
        wrong = RoutingTable((site("a.example.com", (1, "/a'b c", "one")),), {"one": (one,)})
        assert "parsing" in await proxy.check(wrong)
        with pytest.raises(IngressFailed, match="parsing"):
            await proxy.serve(wrong)
        assert (await get(proxy, "a.example.com"))[0] == "200"


async def test_ingress_supports_external_https_backend_and_nginx_annotations(proxy, tmp_path):
    (tmp_path / "app.pem").write_bytes(certificate("unifi")[0])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "app.pem")
    annotations_by_host = {
        "small": {"proxy-body-size": "1k", "proxy-read-timeout": "90", "rewrite-target": "/"},
        "lan": {"whitelist-source-range": "192.168.0.0/16, fd00::/8"},
        "login": {"auth-url": "http://authelia"},
    }
    sites = [
        ingress(
            rule(host, ("/", "Prefix", to(port=443))),
            name=host,
            cls="traefik",
            annotations={f"nginx.ingress.kubernetes.io/{name}": value for name, value in annotations.items()},
        )
        for host, annotations in annotations_by_host.items()
    ]
    async with server("unifi", tls) as address:
        ports = (core_v1.ServicePort(port=443, target_port=int(address.partition(":")[2])),)
        service = core_v1.Service(
            spec=core_v1.ServiceSpec(type="ExternalName", external_name="nas", ports=ports)
        )
        inputs = replace(
            ingress_inputs(*sites),
            services={WEB: service},
            classes=(klass(**{"edgekube.io/allow-external-names": "*"}),),
        )
        await proxy.serve(plan(inputs))
        await proxy.serve(table := plan(replace(inputs, external_names={"nas": "127.0.0.1"})))
        assert [(await get(proxy, host))[0] for host in annotations_by_host] == ["200", "403", "503"]
        assert (await get(proxy, "small", extra="Content-Length: 2000\r\n", body="x" * 2000))[0] == "413"
    assert "timeout server 90s" in (tmp_path / "haproxy.cfg").read_text()
    assert [(each.subject.name, each.reason) for each in table.problems] == [
        ("login", "BadAnnotation"),
        ("small", "UnsupportedAnnotation"),
    ]


async def test_haproxy_startup_error_names_port_in_use(proxy):
    async with await asyncio.start_server(print, "127.0.0.1", proxy.ports[0]):
        with pytest.raises(IngressFailed, match=f"may be listening on 127.0.0.1:{proxy.ports[0]}"):
            await proxy.serve(RoutingTable())


@pytest.mark.attack("LAN host", "bypasses an Ingress allowlist with crafted paths or headers")
async def test_haproxy_rejects_proxy_loops_and_obfuscated_urls_for_an_ip_restricted_path(proxy):
    async with server("one") as one:
        sites = (
            site("a", (1, "/", "all"), (1, "/admin", "few"), (0, "/A%20b", "few")),
            site("loop", (1, "/", "loop")),
        )
        backends = {"all": (one,), "few": (one,), "loop": (f"127.0.0.1:{proxy.ports[0]}",)}
        settings = {"few": BackendSettings(allowed=("192.0.2.0/24",))}
        await proxy.serve(RoutingTable(sites, backends, settings=settings))
        for status, paths in {
            "403": ("/admin", "/admin//x", "/A%20b"),
            "400": (
                "//admin",
                "/%61dmin",
                "/x/../admin",
                "/%2e/admin",
                "/admin%2Fx",
                "/%61dmin/%zz",
                "/admin%00",
                "/admin;x",
                "/;x/admin",
                "/x/..;/admin",
                "/;%2fx/admin",
                "/admin%3bx",
                "/admin\\x",
                "/x\\..\\admin",
                "/%5cadmin",
                "/;x\\admin",
                "/ADMIN",
                "/admin#",
                "/A%20b/",
                "/A%20%62",
                "admin",
                "/ADMIN/" + "x" * 12_000,
                "/" * 12_000 + "admin",
            ),
            "200": (
                "/",
                "/a%2Fb//c%20d",
                "/.well-known/x?to=/../admin",
                "/administrator",
                "/x;id=1",
                "/x\\y",
            ),
        }.items():
            assert [(await get(proxy, "a", path))[0] for path in paths] == [status] * len(paths)
        assert (await get(proxy, "loop"))[0] == "508"


@pytest.mark.attack("LAN host", "bypasses an Ingress allowlist with crafted paths or headers")
async def test_crafted_headers_cannot_bypass_ingress_source_restrictions(proxy):
    async with server("one") as one:
        settings = {"few": BackendSettings(allowed=("192.0.2.0/24",))}
        await proxy.serve(
            RoutingTable(
                (site("a", (1, "/", "few")), site("", (1, "/", "all"))),
                {"all": (one,), "few": (one,)},
                settings=settings,
            )
        )
        hosts = {"a.": "403", "a.:80": "403", "a,b": "400", "b:@a": "400", "[::1]:80": "200", "b_c": "200"}
        assert {host: (await get(proxy, host))[0] for host in hosts} == hosts
        assert (await get(proxy, "b", extra="Connection: X-Real-IP\r\n"))[0] == "400"
        assert "h2c" not in (await get(proxy, "b", extra="Connection: upgrade\r\nUpgrade: x, h2c\r\n"))[1]


@pytest.mark.attack("LAN host", "exhausts connections with idle clients and slow uploads")
async def test_one_client_cannot_use_all_haproxy_connections(proxy):
    async with server("one") as one:
        await proxy.serve(RoutingTable((site("", (1, "/", "one")),), {"one": (one,)}))
        held = []
        with ExitStack() as stack:
            for source in ["127.0.1.1"] * 100 + ["127.0.1.2", "127.0.1.3"] * 20:
                with suppress(ConnectionError):
                    reader, writer = await asyncio.open_connection(
                        "127.0.0.1", proxy.ports[0], local_addr=(source, 0)
                    )
                    stack.callback(writer.close)
                    writer.write(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")
                    held += [source] * len(await asyncio.wait_for(reader.read(1), 20))
            assert held.count("127.0.1.1") == 75, (
                "one address gets a large share, because all clients of a tunnel have the same address"
            )
            assert (await get(proxy, "h"))[0] == "200"


@pytest.mark.attack("LAN host", "exhausts connections with idle clients and slow uploads")
async def test_http2_clients_cannot_exhaust_haproxy_backend_sockets(proxy):
    async with server("one") as one, asyncio.timeout(30):
        with ExitStack() as stack:
            silent = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=512))
            backends = {"one": (one,), "slow": (f"127.0.0.1:{silent.getsockname()[1]}",)}
            await proxy.serve(
                RoutingTable((site("slow", (1, "/", "slow")), site("", (1, "/", "one"))), backends)
            )
            head = {":method": "GET", ":path": "/", ":scheme": "http", ":authority": "slow"}
            for number in range(1, 5):
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1", proxy.ports[0], local_addr=(f"127.0.1.{number}", 0)
                )
                stack.callback(writer.close)
                client = H2Connection()
                refused = 0
                client.initiate_connection()
                for stream in range(1, 160, 2):
                    client.send_headers(stream, list(head.items()), end_stream=True)
                writer.write(client.data_to_send())
                while refused < (5 if number == 1 else 74):
                    data = await reader.read(65536)
                    assert data
                    refused += sum(isinstance(event, ResponseReceived) for event in client.receive_data(data))
            # Rejected requests count toward the limit until their streams are closed.
            while (await get(proxy, "h"))[0] != "200":
                await asyncio.sleep(0.01)


async def test_failed_requests_are_reported_until_the_backend_responds(proxy, tmp_path):
    (tmp_path / "app.pem").write_bytes(b"".join(GOOD))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "app.pem")
    health = BackendHealth()

    async def messages(table):
        health.observe(await proxy.counters())
        await health.probe(table)
        return {each.subject.name: each.message for each in health.problems(table)}

    async with server("plain") as plain, server("tls", tls) as secure:
        backends = {"plain": (plain,), "tls": (secure,), "dead": (f"127.0.0.1:{free_port()}",), "idle": ()}
        table = RoutingTable(
            tuple(site(name, (1, "/", name)) for name in backends),
            backends,
            settings=dict.fromkeys(backends, BackendSettings()),
            users={name: {Subject("Ingress", "default", name): name} for name in backends},
        )
        await proxy.serve(table)
        await wait_until_listening(proxy)
        assert await messages(table) == {}
        assert [(await get(proxy, name))[0] for name in backends] == ["200", "502", "503", "503"]
        found = await messages(table)
        assert found.keys() == {"tls", "dead"}
        assert "uses HTTPS" in found["tls"] and "refused" in found["dead"]
        table = replace(table, settings={**table.settings, "tls": BackendSettings(protocol="HTTPS")})
        await proxy.serve(table)
        assert (await messages(table)).keys() == {"dead"}
