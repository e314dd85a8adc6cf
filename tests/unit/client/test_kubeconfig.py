"""Tests how kubeconfig files are found, loaded, validated and merged."""

from pathlib import Path

import pytest
import yaml

from edgekube.client import kubeconfig
from edgekube.client.errors import KubeconfigError


def config(name, server, **user):
    return {
        "current-context": name,
        "clusters": [{"name": name, "cluster": {"server": server}}],
        "users": [{"name": name, "user": user}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name, "namespace": "ns"}}],
    }


def write(path, tree):
    path.write_text(yaml.safe_dump(tree))
    return path


def test_first_kubeconfig_takes_precedence_and_later_files_add_contexts(tmp_path):
    first = write(tmp_path / "a", config("a", "https://a:1/", token="ta"))
    second = write(tmp_path / "b", config("b", "https://b:1", token="tb"))
    access = kubeconfig.load((first, second))
    assert (access.server, access.token, access.namespace) == ("https://a:1", "ta", "ns")
    assert kubeconfig.load((first, second), context="b").token == "tb"
    assert kubeconfig.load((tmp_path / "missing", second)).token == "tb"


def test_token_file_path_is_relative_to_its_kubeconfig(tmp_path):
    (tmp_path / "tok").write_text("secret\n")
    assert (
        kubeconfig.load((write(tmp_path / "a", config("a", "https://a", tokenFile="tok")),)).token == "secret"
    )


def test_rendered_kubeconfig_loads_as_the_same_config(tmp_path):
    access = kubeconfig.ClientConfig(
        server="https://x:6443", authority=b"ca", certificate=b"crt", key=b"key", token="t"
    )
    file = tmp_path / "k"
    file.write_text(kubeconfig.render(access, name="edge"))
    assert kubeconfig.load((file,)) == access


@pytest.mark.parametrize(
    ("tree", "message"),
    [
        ("]", "a: "),
        ([1], "not a kubeconfig"),
        ({}, "no context is set"),
        ({"current-context": "x"}, "context 'x' does not exist"),
        ({**config("a", ""), "clusters": [{"name": "a", "cluster": {}}]}, "has no server URL"),
    ],
)
def test_invalid_kubeconfig_error_names_the_problem(tmp_path, tree, message):
    file = tmp_path / "a"
    file.write_text(tree if isinstance(tree, str) else yaml.safe_dump(tree))
    with pytest.raises(KubeconfigError, match=message):
        kubeconfig.load((file,))


def test_kubeconfig_path_comes_from_flag_then_environment_then_home(tmp_path):
    assert kubeconfig.files("x", {"KUBECONFIG": "y"}, tmp_path) == (Path("x"),)
    assert kubeconfig.files("", {"KUBECONFIG": "y:z"}, tmp_path) == (Path("y"), Path("z"))
    assert kubeconfig.files("", {}, tmp_path) == (tmp_path / ".kube" / "config",)


def test_kubeconfig_variable_is_split_at_semicolons_on_windows(tmp_path):
    env = {"KUBECONFIG": r"C:\Users\ann\a;D:\b"}
    assert kubeconfig.files("", env, tmp_path, separator=";") == (Path(r"C:\Users\ann\a"), Path(r"D:\b"))


def test_home_directory_lookup_on_windows_prefers_a_directory_that_contains_a_kubeconfig(tmp_path):
    home, drive, profile = (tmp_path / name for name in ("home", "drive", "profile"))
    env = {"HOME": str(home), "HOMEPATH": str(drive), "USERPROFILE": str(profile)}

    def found():
        return kubeconfig.home_directory(env, platform="win32")

    assert found() == profile, "USERPROFILE should be used if no directory exists"
    profile.mkdir()
    drive.mkdir()
    assert found() == drive, "HOMEPATH should take precedence over USERPROFILE"
    (profile / ".kube").mkdir()
    (profile / ".kube" / "config").touch()
    assert found() == profile, "a directory with a kubeconfig should take precedence"
    assert kubeconfig.home_directory(env, platform="linux") == home


def merged(existing, **cluster):
    new = yaml.safe_load(
        kubeconfig.render(kubeconfig.ClientConfig(server="https://new", token="t"), name="edge")
    )
    new["clusters"][0]["cluster"] |= cluster
    return kubeconfig.merge_into(existing, new)


def test_kubeconfig_merge_keeps_all_existing_entries():
    existing = {**config("pis", "https://pis", token="precious"), "preferences": {"colors": True}}
    tree, name = merged(existing)
    assert name == "edge"
    for section in kubeconfig.SECTIONS:
        assert existing[section][0] in tree[section]
        assert len(tree[section]) == 2
    assert tree["current-context"] == "pis"
    assert tree["preferences"] == {"colors": True}
    assert merged(tree) == (tree, name), "a second merge should change nothing"


def test_merge_into_empty_kubeconfig_sets_the_current_context():
    tree, _ = merged({})
    assert tree["current-context"] == "edge"


def test_kubeconfig_merge_keeps_a_different_cluster_with_the_same_name():
    existing = config("edge", "https://pis", token="precious")
    tree, name = merged(existing)
    assert name == "edge-2"
    assert existing["users"][0] in tree["users"]
    # The same server with a new CA has been reinstalled, so its old entry is replaced.
    tree, name = merged(tree, **{"certificate-authority-data": "bmV3"})
    assert (name, len(tree["clusters"])) == ("edge-2", 2)
