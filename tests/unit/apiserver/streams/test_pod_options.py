"""Tests the parsing of the query parameters of pod stream requests."""

import pytest
from multidict import MultiDict

from edgekube.api.errors import BadRequest
from edgekube.apiserver.streams.pod_options import request_of
from tests.support.pods import build_pod


def log_request(since_time):
    return request_of("log", build_pod("web", {"node_name": "node1"}), MultiDict(sinceTime=since_time))


@pytest.mark.parametrize("invalid", ["yesterday", "2026-01-02T15:04:05"])
def test_log_request_requires_an_rfc_3339_since_time(invalid):
    assert log_request("2026-01-02T15:04:05Z").since_time == "2026-01-02T15:04:05Z"
    with pytest.raises(BadRequest, match="sinceTime must be an RFC 3339 timestamp"):
        log_request(invalid)


@pytest.mark.parametrize("invalid", ["9" * 20, "9" * 5000, "²"], ids=len)
def test_log_request_rejects_numbers_that_do_not_fit_into_64_bits(invalid):
    pod = build_pod("web", {"node_name": "node1"})
    assert request_of("log", pod, MultiDict(tailLines="10"))
    with pytest.raises(BadRequest, match="tailLines: Invalid value"):
        request_of("log", pod, MultiDict(tailLines=invalid))
