"""Tests `edgekube user` with the real kubectl, against an API server with one simulated pod."""

import asyncio
import hashlib
import ssl
import stat
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.routes import Audience, Route
from edgekube.cli import main
from edgekube.cli.parsing import UsageError
from edgekube.client import kubeconfig
from edgekube.config.membership import AUTHORITY_PATH
from edgekube.lib import pki
from edgekube.lib.clock import parse_time
from tests.support.apiserver.api import Api
from tests.support.served_api import KUBECTL
from tests.support.stream_cluster import cluster

__all__ = ["cluster"]

PODS = "/api/v1/namespaces/default/pods"
SECRETS = "/api/v1/namespaces/default/secrets"
BINDINGS = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings"
SHELL = f"{PODS}/p/exec?command=cat&stdin=true&stdout=true"


@pytest.fixture
async def user(cluster, tmp_path, monkeypatch, capsys):
    """Provide a function that runs `edgekube user` in a temporary directory and returns its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SUDO_UID", raising=False)
    labels = {"pod-security.kubernetes.io/enforce": "baseline"}
    await Api(cluster.server).patch("/api/v1/namespaces/default", {"metadata": {"labels": labels}})

    async def run(line, config=cluster.config):
        await asyncio.to_thread(main.run, ["user", *line.split(), "--kubeconfig", str(config)])
        return capsys.readouterr().out

    return run


def session_of(name):
    config = kubeconfig.load([Path(f"{name}.kubeconfig")])
    return aiohttp.ClientSession(
        config.server,
        connector=aiohttp.TCPConnector(ssl=config.ssl_context()),
        headers=config.headers(),
        timeout=aiohttp.ClientTimeout(30),
    )


async def statuses(session, *paths):
    found = []
    for path in paths:
        async with session.get(path) as response:
            await response.read()
            found.append(response.status)
    return found


async def test_added_user_gets_exactly_the_permissions_of_the_role(user):
    paths = (PODS, SECRETS, BINDINGS, "/api/v1/pods", "/api/v1/nodes")
    for flags, expected in (
        ("--role view -n default", [200, 403, 403, 403, 403]),
        ("--role edit -n default", [200, 200, 403, 403, 403]),
        ("--role admin -n default", [200, 200, 200, 403, 403]),
        ("--role admin", [200, 200, 200, 200, 200]),
        ("--role view", [200, 403, 403, 200, 403]),
    ):
        await user(f"add ann {flags}")
        async with session_of("ann") as session:
            assert await statuses(session, *paths) == expected, flags


@pytest.mark.parametrize("is_rotated", [True, False], ids=["rotated", "behind a proxy with another CA"])
async def test_user_and_join_token_get_the_current_ca_if_the_caller_has_a_former_one(
    user, cluster, capsys, is_rotated
):
    own = cluster.ca.certificate
    current = pki.new_authority("current", datetime.now(UTC)).certificate

    async def authorities(_request):
        return Response(body=current + own if is_rotated else current)

    cluster.server.routes.add(Route("GET", AUTHORITY_PATH, handler=authorities, allow=Audience.EVERYONE))
    await user("add ann --role view")
    expected = current if is_rotated else own
    assert kubeconfig.load([Path("ann.kubeconfig")]).authority == expected
    await asyncio.to_thread(main.run, ["token", "ca-hash", "--kubeconfig", str(cluster.config)])
    digest = hashlib.sha256(ssl.PEM_cert_to_DER_cert(expected.decode())).hexdigest()
    assert capsys.readouterr().out == f"edge1::{digest}\n"


async def test_kubeconfig_of_a_user_is_private_and_selects_the_namespace(user, cluster, tmp_path):
    await user("add ann --role view --namespace kube-public --ttl 2d")
    file = tmp_path / "ann.kubeconfig"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert "client-key" not in file.read_text() and "admin-token" not in file.read_text()
    output = await cluster.run(
        KUBECTL, "--kubeconfig", file, "--cache-dir", tmp_path / "cache", "get", "pods"
    )
    assert output == "No resources found in kube-public namespace.\n"
    _header, row = (await user("list")).splitlines()
    assert row.split()[:4] == ["ann", "view", "kube-public", "Active"]
    assert round((parse_time(row.split()[4]) - time.time()) / 86400) == 2


async def test_removing_a_user_warns_about_what_the_user_has_left_behind(user, cluster, capsys):
    await user("add ann --role edit -n default")
    await asyncio.to_thread(main.run, ["user", "remove", "ann", "--kubeconfig", str(cluster.config)])
    assert "Warning: the pods, role bindings and ServiceAccount tokens" in capsys.readouterr().err


@pytest.mark.attack("user", "keeps access after being removed")
async def test_removing_a_user_ends_watches_and_shells_and_the_name_does_not_revive_them(
    user, cluster, monkeypatch
):
    monkeypatch.setattr("edgekube.apiserver.serving.reauthorization.REVIEW_SECONDS", 3600)
    await user("add ann --role admin -n default")
    subjects = [
        {"kind": "ServiceAccount", "namespace": "edgekube-users", "name": "ann"},
        {"kind": "User", "name": "joe"},
    ]
    extra = {
        "metadata": {"name": "extra", "finalizers": ["example.com/stay"]},
        "roleRef": {"kind": "ClusterRole", "name": "edit"},
        "subjects": subjects,
    }
    async with session_of("ann") as old:
        async with old.post(BINDINGS, json=extra) as created:
            assert created.status == 201
        async with (
            old.get(f"{PODS}?watch=true") as watch,
            old.ws_connect(SHELL, protocols=["v4.channel.k8s.io"]) as shell,
        ):
            assert b"ADDED" in await watch.content.readline()
            await shell.send_bytes(b"\0hello")
            while await shell.receive_bytes() != b"\1hello":
                pass
            assert await user("remove ann") == 'user "ann" removed\n'
            with pytest.raises(aiohttp.ClientPayloadError):
                await watch.read()
            assert (await shell.receive(30)).type is aiohttp.WSMsgType.CLOSED
        assert "ann" not in await user("list")
        await user("add ann --role view -n default")
        assert await statuses(old, PODS) == [401]
        async with session_of("ann") as new:
            assert await statuses(new, PODS, SECRETS) == [200, 403]
        async with old.get(SECRETS, headers={"Authorization": "Bearer joe-token"}) as other_subject:
            assert other_subject.status == 200


@pytest.mark.attack("user", "keeps access after being removed")
async def test_shell_ends_when_the_token_of_its_user_expires(user, cluster, monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.serving.reauthorization.REVIEW_SECONDS", 3600)
    await user("add ann --role edit -n default --ttl 1h")
    async with session_of("ann") as session:
        async with session.ws_connect(SHELL, protocols=["v4.channel.k8s.io"]) as shell:
            await shell.send_bytes(b"\0hello")
            while await shell.receive_bytes() != b"\1hello":
                pass
        # Only the timer sees the later time, so the token is accepted however slow the machine is.
        later = SimpleNamespace(time=lambda: time.time() + 3600)
        monkeypatch.setattr("edgekube.apiserver.serving.reauthorization.time", later)
        with suppress(aiohttp.ClientConnectionError):
            async with (
                session.ws_connect(SHELL, protocols=["v4.channel.k8s.io"]) as shell,
                asyncio.timeout(30),
            ):
                while (await shell.receive()).type is not aiohttp.WSMsgType.CLOSED:
                    pass


async def test_bad_arguments_do_not_replace_an_existing_user(user, cluster):
    await user("add ann --role admin")
    before = await cluster.client.get(SERVICE_ACCOUNTS, Key("edgekube-users", "ann"))
    for line, message in (
        ("add ann", "required: --role"),
        ("add ann --role view --ttl 0", "--ttl must be"),
        ("add ann --role view -n missing", "there is no namespace missing"),
        ("add ann --role view -n edgekube-users", "accounts of all users"),
        ("add ann --role view -o config", "already exists"),
        ("add ../ann --role view", "NAME must consist"),
        ("add ann --role edit", "control of the whole cluster"),
        ("add ann --role admin -n kube-system", "does not confine its users"),
        ("remove bob", 'user "bob" not found'),
    ):
        with pytest.raises(UsageError, match=message):
            await user(line)
    with pytest.raises(Forbidden, match="without a Pod Security level"):
        await user("add ann --role edit -n kube-public")
    with pytest.raises(UsageError, match="you are the user"):
        await user("remove ann", "ann.kubeconfig")
    assert await cluster.client.get(SERVICE_ACCOUNTS, Key("edgekube-users", "ann")) == before


async def test_adding_a_user_prints_no_deprecation_warning(cluster, tmp_path, capsys):
    arguments = ["user", "add", "ann", "--role", "view", "--output", str(tmp_path / "ann")]
    await asyncio.to_thread(main.run, [*arguments, "--kubeconfig", str(cluster.config)])
    warnings = capsys.readouterr().err
    assert "works only on this computer" in warnings
    assert "deprecated" not in warnings
