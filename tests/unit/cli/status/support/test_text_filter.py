"""Tests that the filter removes secrets from log lines, and keeps what explains a fault."""

import pytest

from edgekube.cli.status.support.text_filter import TextFilter, read_vocabulary, without_public_addresses


@pytest.fixture(scope="module")
def text_filter():
    return TextFilter({*read_vocabulary(), "shop-7d9f"})


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("login failed with hunter2", "login failed with ***"),
        ("login failed with canary-secret-value", "login failed with ***"),
        ("login failed with Xq7!the$end", "login failed with ***"),
        ("login failed with 83749201", "login failed with ***"),
        ("login failed with пароль", "login failed with ***"),
        ("MIIEvQIBADANBgkqhkiG9w0BAQEFAASC/a+b==", "***"),
        ("psk=open the door", "psk=***"),
        ("token = open the door", "token = ***"),
        ('{"password": "open the door"}', '{"password": ***'),
        ("Authorization: Basic open", "Authorization: ***"),
        ("cannot reach http://user:open/door@10.0.0.1:3128 now", "cannot reach http://***@10.0.0.1:3128 now"),
        ("cannot reach https://10.0.0.1/open/door now", "cannot reach https://10.0.0.1/*** now"),
        ("invalid image user:open@registry/app:1", "invalid image ***@registry/app:1"),
        ("Liveness probe failed: open the door", "Liveness probe failed***"),
        ("from 93.184.216.34 and 2606:4700::1111 at dc:a6:32:01:02:03", "from *** and *** at ***"),
    ],
)
def test_secret_is_removed(text_filter, line, expected):
    assert text_filter.apply(line) == expected


@pytest.mark.parametrize(
    "line",
    [
        "2026-01-02T03:04:05+0000 edgekube-agent[812]: 2026-01-02 03:04:05,678 W edgekube.agent.link.link:",
        "cannot reach 192.168.1.10:8883 or [fd00::1]:8883: [Errno 113] No route to host",
        "pod default/shop-7d9f exceeded its memory limit of 64Mi after 1.5s",
        '  File "/usr/lib/edgekube/agent/kubelet/pod_workers.py", line 12, in _assign',
        "cannot pull registry:5000/app:1@sha256:0",
        "ZeroDivisionError: Under-voltage detected!",
    ],
)
def test_explanation_is_kept(text_filter, line):
    assert text_filter.apply(line) == line


def test_public_ipv4_address_is_removed_from_an_ipv6_socket_address():
    assert "184" not in without_public_addresses("[::ffff:93.184.216.34]:22")
    assert "192.168.1.21]:22" in without_public_addresses("[::ffff:192.168.1.21]:22")
