"""Test which logins apply to an image. The expected values follow the kubelet's keyring."""

import pytest

from edgekube.host.runtime.base import RegistryCredentials
from edgekube.host.runtime.registry.keyring import matching_entries
from edgekube.lib.oci.reference import parse_reference


def logins(image, auths):
    reference = parse_reference(image)
    return [entry.credentials for entry in matching_entries(auths, host=reference.host, path=reference.path)]


@pytest.mark.parametrize(
    ("server", "matching", "other"),
    [
        ("https://index.docker.io/v1/", "docker.io/me/app", "docker.io.evil.net/me/app"),
        ("https://index.docker.io/v2/", "me/app", "quay.io/me/app"),
        ("docker.io", "index.docker.io/me/app", "localhost/me/app"),
        ("registry-1.docker.io", "nginx", "Registry/nginx"),
        ("docker.io/library", "nginx:1", "me/nginx"),
        ("docker.io/me/app", "me/app:1", "me/other"),
        ("https://registry.lan/v2/", "registry.lan/app", "registry.lan:5000/app"),
        ("http://Registry.LAN:5000/v1/team", "registry.lan:5000/team/app", "registry.lan:5000/app"),
        ("*.example.com", "a.example.com/app", "a.b.example.com/app"),
        ("*.example.com", "a.example.com/app", "example.com/app"),
        ("eu-*.*.com:5000", "eu-1.example.com:5000/app", "eu-1.example.com/app"),
        ("registry.*", "registry.lan/app", "registry.lan:5000/app"),
        ("[fd00::1]:5000", "[fd00::1]:5000/app", "[fd00::2]:5000/app"),
    ],
)
def test_server_name_is_normalized_before_it_is_compared(server, matching, other):
    auths = {server: {"username": "ann", "password": "1"}}
    assert logins(matching, auths) == [RegistryCredentials("ann", "1")]
    assert logins(other, auths) == []


def test_unpadded_auth_field_takes_precedence_over_the_username():
    auths = {"a.io": {"auth": "Ym9iOjI6Mw", "username": "ann", "password": "1"}, "a.io/b": None}
    assert logins("a.io/b", auths) == [RegistryCredentials("bob", "2:3")]
