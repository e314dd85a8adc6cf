"""Tests of the clients and requests that the kubelet API serves."""

import json

import pytest

from edgekube.agent.app.kubelet_api import server
from edgekube.agent.app.kubelet_api.connections import Request


class Kubelet:
    """A kubelet API, and the API server that reviews its clients."""

    def __init__(self):
        self.handler = server.KubeletApi(self, "pi", open_stream=None)
        self.allowed = {"ann", "system:node:other"}
        self.reviewed = []

    async def raw(self, _method, _path, query=None, *, body=None):
        if query:
            return query["fieldSelector"].encode()
        spec = json.loads(body)["spec"]
        if "token" in spec:
            status = {"authenticated": spec["token"] != "wrong", "user": {"username": spec["token"]}}
        else:
            self.reviewed.append(
                "{verb} {resource}/{name}/{subresource}".format(**spec["resourceAttributes"])
            )
            status = {"allowed": spec["user"] in self.allowed}
        return json.dumps({"status": status}).encode()

    async def request(self, *, header="", certified="", method="GET", path="/pods"):
        certificate = {
            "subject": ((("commonName", certified),),),
            "notBefore": "Jan  1 00:00:00 2000 GMT",
            "notAfter": "Jan  1 00:00:00 2200 GMT",
        }
        return await self.handler.serve(
            Request(
                method=method,
                target=path,
                authorization=header,
                address="127.0.0.2",
                certificate=certificate if certified else {},
                transport=None,
            )
        )


@pytest.fixture
def kubelet():
    return Kubelet()


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ({"certified": "ann"}, 200),
        ({}, 401),
        ({"header": "Bearer wrong"}, 401),
        ({"header": "Basic ann"}, 401),
        ({"certified": "system:node:other"}, 401),
        ({"header": "Bearer joe"}, 403),
        ({"certified": "joe"}, 403),
        ({"certified": "ann", "method": "POST"}, 405),
        ({"certified": "ann", "path": "/exec/a/web/main"}, 404),
    ],
)
async def test_only_authorized_users_may_read(kubelet, arguments, status):
    assert (await kubelet.request(header="Bearer ann")).body == b"spec.nodeName=pi"
    assert (await kubelet.request(**arguments)).status == status


@pytest.mark.parametrize(
    ("path", "subresources"),
    [
        ("/logs/syslog", ["log"]),
        ("/stats/summary", ["stats"]),
        ("/metrics", ["metrics"]),
        ("/runningpods/", ["pods", "proxy"]),
        ("/configz", ["configz", "proxy"]),
        ("/other", ["proxy"]),
        ("/metrics?/logs", ["metrics"]),
        ("/%6cogs/syslog", ["proxy"]),
    ],
)
async def test_each_page_needs_its_own_permission_on_this_node(kubelet, path, subresources):
    assert (await kubelet.request(certified="joe", path=path)).status == 403
    assert kubelet.reviewed == [f"get nodes/pi/{each}" for each in subresources]


async def test_cached_permission_expires(kubelet, monkeypatch):
    monkeypatch.setattr(server, "REVIEW_CACHE_SECONDS", 0)
    assert (await kubelet.request(certified="ann")).status == 200
    kubelet.allowed.clear()
    assert (await kubelet.request(certified="ann")).status == 403
