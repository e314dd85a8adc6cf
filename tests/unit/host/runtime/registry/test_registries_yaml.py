"""Test that registries.yaml files that work on k3s are understood."""

import pytest

from edgekube.host.runtime.base import ImagePullError, RegistryCredentials
from edgekube.host.runtime.registry.registries_yaml import configured_endpoints, find_mistakes
from edgekube.lib.oci.reference import parse_reference


@pytest.fixture
def read(tmp_path):
    """Return a function that returns the endpoints for an image, and the warnings."""

    def read(text, image="me/app"):
        (tmp_path / "registries.yaml").write_text(text)
        warnings = []
        found = configured_endpoints(
            tmp_path / "registries.yaml", parse_reference(image), warn=warnings.append
        )
        return found, "\n".join(warnings)

    return read


def test_unknown_keys_and_invalid_endpoints_are_reported_and_ignored(read):
    endpoints, warnings = read("""
auths: {}
mirrors: {docker.io: {endpoint: ["ftp://bob:hunter2@old.lan", "http://cache.lan"], extra: 1}}
configs: {cache.lan: {auth: {username: ann, password: , "password:hunter2": }, tls: {verify: no}}}
""")
    assert [endpoint.host for endpoint in endpoints] == ["cache.lan", "docker.io"]
    for text in ("'auths'", "'extra' at mirrors.docker.io", "'verify'", "endpoint 1"):
        assert text in warnings
    assert "hunter2" not in warnings


def test_invalid_entry_affects_only_its_own_registry(read):
    text = "mirrors: {quay.io: {endpoint: 5}}"
    assert read(text) == ([], "")
    with pytest.raises(ImagePullError, match=r"quay.io is invalid: .*endpoint"):
        read(text, "quay.io/me/app")


def test_only_mirrors_receive_the_name_of_the_registry(read):
    endpoints, _ = read("mirrors: {'*': {endpoint: ['localhost:5000', cache.lan/v2/hub, docker.io]}}")
    assert [(endpoint.url, endpoint.namespace) for endpoint in endpoints] == [
        ("http://localhost:5000/v2", "docker.io"),
        ("https://cache.lan/v2/hub", "docker.io"),
        ("https://registry-1.docker.io/v2", ""),
    ]


@pytest.mark.parametrize("key", ["docker.io", "registry-1.docker.io", "https://index.docker.io/v1/"])
def test_every_name_of_docker_hub_selects_its_settings(read, key):
    (endpoint,), _ = read(f"configs: {{'{key}': {{auth: {{identity_token: t}}}}}}")
    assert endpoint.credentials == RegistryCredentials("", "t")


def test_rewrite_supports_named_and_numbered_groups(read):
    endpoints, _ = read(
        "mirrors: {docker.io: {endpoint: [a.lan], rewrite: {'(?P<who>.*)/(.*)': '$2/${who}'}}}"
    )
    assert [endpoint.path for endpoint in endpoints] == ["app/me", "me/app"]


@pytest.mark.parametrize("password", ["0123", "1.50", "yes", "1_000"])
def test_password_without_quotes_is_read_as_written(read, password):
    endpoints, _ = read(f"configs: {{docker.io: {{auth: {{username: 007, password: {password}}}}}}}")
    assert endpoints[0].credentials == RegistryCredentials("007", password)


@pytest.mark.parametrize(
    ("text", "mistake"),
    [
        ("mirrors: {'*': {endpoint: [a.test]}}", ""),
        ("{", "not valid YAML"),
        ("mirror: {}", "unknown key"),
        ("configs: {a.test: {tls: 1}}", "a.test is invalid"),
    ],
)
def test_mistake_is_found_without_a_pull(tmp_path, text, mistake):
    (tmp_path / "file").write_text(text)
    found = find_mistakes(tmp_path / "file")
    assert mistake in found[0] if mistake else not found


def test_wildcard_does_not_list_a_registry_or_send_it_a_password(tmp_path):
    file = tmp_path / "registries.yaml"
    file.write_text(
        "mirrors: {'*': {endpoint: [cache.lan]}}\nconfigs: {'*': {auth: {username: a, password: b}}}"
    )
    reference = parse_reference("localhost:30500/app")
    found = configured_endpoints(file, reference, warn=pytest.fail)
    assert [bool(each.credentials) for each in found] == [True, False]
    assert [each.is_listed for each in found] == [True, False]
    file.write_text("configs: {'localhost:30500': {}}")
    assert configured_endpoints(file, reference, warn=pytest.fail)[0].is_listed
