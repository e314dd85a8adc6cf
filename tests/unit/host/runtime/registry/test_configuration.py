"""Test image name parsing, Podman's registries.conf, and the pulls that must be left to Podman."""

import base64
import json
import tomllib

import pytest

from edgekube.host.runtime.registry.configuration import (
    RegistryEndpoint,
    read_registries_conf,
    registry_endpoints,
    stored_credentials,
)
from edgekube.lib.oci.reference import parse_reference

RULES = """
[[registry]]
location = "docker.io"
[[registry.mirror]]
location = "mirror.lan:5000/hub"
insecure = true
[[registry.mirror]]
location = "digests.lan"
pull-from-mirror = "digest-only"

[[registry]]
prefix = "docker.io/library"
location = "official.lan/images"

[[registry]]
prefix = "*.example.org"
blocked = true

[[registry]]
prefix = "*.example.com"
insecure = true
"""
DIGEST = "sha256:" + "a" * 64


@pytest.mark.parametrize(
    ("image", "exact"),
    [
        ("nginx", "docker.io/library/nginx:latest"),
        ("grafana/grafana:10", "docker.io/grafana/grafana:10"),
        ("index.docker.io/redis:7", "docker.io/library/redis:7"),
        ("localhost/x", "localhost/x:latest"),
        ("board:5000/a/b:1", "board:5000/a/b:1"),
        ("ghcr.io/a/b/c", "ghcr.io/a/b/c:latest"),
        (f"redis:7@{DIGEST}", f"docker.io/library/redis@{DIGEST}"),
    ],
)
def test_image_references_are_normalized_as_in_kubernetes(image, exact):
    assert parse_reference(image).exact == exact


@pytest.mark.parametrize(
    ("image", "expected_endpoints"),
    [
        ("a/b:1", [("mirror.lan:5000", "hub/a/b", True), ("docker.io", "a/b", False)]),
        (
            f"a/b@{DIGEST}",
            [
                ("mirror.lan:5000", "hub/a/b", True),
                ("digests.lan", "a/b", False),
                ("docker.io", "a/b", False),
            ],
        ),
        ("nginx", [("official.lan", "images/nginx", False)]),
        ("quay.io/a/b", [("quay.io", "a/b", False)]),
        ("docker.io.evil.net/a", [("docker.io.evil.net", "a", False)]),
        ("x.example.org/a", []),
        ("x.example.com:5000/a", [("x.example.com:5000", "a", True)]),
    ],
)
def test_registry_endpoints_list_mirrors_first_and_use_longest_prefix(image, expected_endpoints):
    rules = tomllib.loads(RULES)["registry"]
    assert [
        (endpoint.host, endpoint.path, endpoint.insecure)
        for endpoint in registry_endpoints(parse_reference(image), rules)
    ] == expected_endpoints


def test_registries_conf_drop_in_overrides_main_file(tmp_path):
    (tmp_path / "registries.conf.d").mkdir()
    (tmp_path / "registries.conf").write_text(RULES)
    (tmp_path / "registries.conf.d/a.conf").write_text(
        '[[registry]]\nlocation = "docker.io"\nblocked = true\n'
    )
    assert registry_endpoints(parse_reference("a/b"), read_registries_conf(tmp_path)) == []


def test_stored_registry_credentials_match_most_specific_repository(tmp_path, monkeypatch):
    file = tmp_path / "auth.json"
    auths = {"board.lan:5000/a": "ann:1", "board.lan:5000": "bob:2", "https://index.docker.io/v1/": "hub:3"}
    logins = {name: {"auth": base64.b64encode(pair.encode()).decode()} for name, pair in auths.items()}
    file.write_text(json.dumps({"auths": logins}))
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(file))
    monkeypatch.setenv("HOME", str(tmp_path))
    found = [
        stored_credentials(RegistryEndpoint(*endpoint))
        for endpoint in (
            ("board.lan:5000", "a/b"),
            ("board.lan:5000", "ab"),
            ("docker.io", "library/x"),
            ("q.io", "x"),
        )
    ]
    assert [login and login.username for login in found] == ["ann", "bob", "hub", None]
