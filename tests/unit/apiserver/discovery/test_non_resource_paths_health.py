"""Tests of the health endpoints: all checks, a single check, and excluded checks."""

import pytest

from edgekube.api.errors import NotFound
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import ANONYMOUS
from edgekube.apiserver.discovery.non_resource_paths import health_page
from edgekube.apiserver.serving.parsing import parse_target

CHECKS = {"ping": lambda: True, "disk": lambda: False}


def get_readyz(path="/readyz", **query):
    return health_page("readyz", CHECKS)(Request(method="GET", path=path, user=ANONYMOUS, query=query))


@pytest.mark.parametrize(
    ("path", "query", "code", "body"),
    [
        ("/readyz", {}, 500, "[+]ping ok\n[-]disk failed: reason withheld\nreadyz check failed\n"),
        ("/readyz", {"exclude": "disk"}, 200, "ok"),
        (
            "/readyz",
            {"exclude": "disk", "verbose": ""},
            200,
            "[+]ping ok\n[+]disk excluded: ok\nreadyz check passed\n",
        ),
        ("/readyz/ping", {}, 200, "ok"),
        ("/readyz/disk", {}, 500, "internal server error: disk failed\n"),
    ],
)
async def test_readyz_can_report_all_checks_select_one_check_or_exclude_checks(path, query, code, body):
    response = await get_readyz(path, **query)
    assert (response.code, response.body.decode()) == (code, body)


async def test_readyz_accepts_several_exclude_parameters():
    path, query = parse_target("/readyz?verbose&exclude=disk&exclude=other&exclude=ping&exclude=more")
    response = await get_readyz(path, **query)
    assert response.code == 200
    assert response.body.decode().splitlines() == [
        "[+]ping excluded: ok",
        "[+]disk excluded: ok",
        'warn: some health checks cannot be excluded: no matches for "more","other"',
        "readyz check passed",
    ]


async def test_request_for_unknown_health_check_returns_not_found():
    with pytest.raises(NotFound):
        await get_readyz("/readyz/other")


@pytest.mark.parametrize(
    "path", ["/healthz", "/livez", "/readyz", "/readyz/", "/readyz/caches", "/readyz/etcd", "/livez/ping"]
)
async def test_health_endpoints_allow_anonymous_requests(api, path):
    response = await api.send("GET", path, user=ANONYMOUS)
    assert (response.code, response.body) == (200, b"ok")


async def test_health_checks_are_exported_as_sli_metrics(api):
    lines = (await api.send("GET", "/metrics/slis")).body.decode().splitlines()
    assert 'kubernetes_healthcheck{name="caches",type="readyz"} 1.0' in lines
    assert not [line for line in lines if 'name="caches",type="livez"' in line]
