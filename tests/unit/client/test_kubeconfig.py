"""Kubeconfig files: merging, contexts, and what is wrong with them."""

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


def test_the_first_file_wins_and_later_ones_add(tmp_path):
    first = write(tmp_path / "a", config("a", "https://a:1/", token="ta"))
    second = write(tmp_path / "b", config("b", "https://b:1", token="tb"))
    access = kubeconfig.load((first, second))
    assert (access.server, access.token, access.namespace) == ("https://a:1", "ta", "ns")
    assert kubeconfig.load((first, second), context="b").token == "tb"
    assert kubeconfig.load((tmp_path / "missing", second)).token == "tb"


def test_files_are_relative_to_their_kubeconfig(tmp_path):
    (tmp_path / "tok").write_text("secret\n")
    assert (
        kubeconfig.load((write(tmp_path / "a", config("a", "https://a", tokenFile="tok")),)).token == "secret"
    )


def test_what_we_render_reads_back(tmp_path):
    access = kubeconfig.ClientConfig(
        server="https://x:6443", authority=b"ca", certificate=b"crt", key=b"key", token="t"
    )
    file = tmp_path / "k"
    file.write_text(kubeconfig.render(access, name="edge"))
    assert kubeconfig.load((file,)) == access


@pytest.mark.parametrize(
    ("tree", "wrong"),
    [
        ("]", "a: "),
        ([1], "not a kubeconfig"),
        ({}, "no context is set"),
        ({"current-context": "x"}, "context 'x' does not exist"),
        ({**config("a", ""), "clusters": [{"name": "a", "cluster": {}}]}, "names no server"),
    ],
)
def test_mistakes_are_named(tmp_path, tree, wrong):
    file = tmp_path / "a"
    file.write_text(tree if isinstance(tree, str) else yaml.safe_dump(tree))
    with pytest.raises(KubeconfigError, match=wrong):
        kubeconfig.load((file,))


def test_which_files(tmp_path):
    assert kubeconfig.files("x", {"KUBECONFIG": "y"}, tmp_path) == (Path("x"),)
    assert kubeconfig.files("", {"KUBECONFIG": "y:z"}, tmp_path) == (Path("y"), Path("z"))
    assert kubeconfig.files("", {}, tmp_path) == (tmp_path / ".kube" / "config",)


def test_a_list_of_files_on_windows(tmp_path):
    env = {"KUBECONFIG": r"C:\Users\ann\a;D:\b"}
    assert kubeconfig.files("", env, tmp_path, separator=";") == (Path(r"C:\Users\ann\a"), Path(r"D:\b"))


def test_home_on_windows_is_where_a_kubeconfig_is(tmp_path):
    home, drive, profile = (tmp_path / name for name in ("home", "drive", "profile"))
    env = {"HOME": str(home), "HOMEPATH": str(drive), "USERPROFILE": str(profile)}

    def found():
        return kubeconfig.home_directory(env, platform="win32")

    assert found() == profile, "nothing is there"
    profile.mkdir()
    drive.mkdir()
    assert found() == drive, "HOMEPATH comes first"
    (profile / ".kube").mkdir()
    (profile / ".kube" / "config").touch()
    assert found() == profile, "a kubeconfig decides"
    assert kubeconfig.home_directory(env, platform="linux") == home


def merged(existing, **cluster):
    new = yaml.safe_load(
        kubeconfig.render(kubeconfig.ClientConfig(server="https://new", token="t"), name="edge")
    )
    new["clusters"][0]["cluster"] |= cluster
    return kubeconfig.merge_into(existing, new)


def test_merging_keeps_all_that_is_there():
    existing = {**config("pis", "https://pis", token="precious"), "preferences": {"colors": True}}
    tree, name = merged(existing)
    assert name == "edge"
    for section in kubeconfig.SECTIONS:
        assert existing[section][0] in tree[section]
        assert len(tree[section]) == 2
    assert tree["current-context"] == "pis"
    assert tree["preferences"] == {"colors": True}
    assert merged(tree) == (tree, name), "again changes nothing"


def test_merging_into_nothing_sets_the_context():
    tree, _ = merged({})
    assert tree["current-context"] == "edge"


def test_another_cluster_of_that_name_is_kept():
    existing = config("edge", "https://pis", token="precious")
    tree, name = merged(existing)
    assert name == "edge-2"
    assert existing["users"][0] in tree["users"]
    # The same server with a new CA was set up anew: its old entry is of no use.
    tree, name = merged(tree, **{"certificate-authority-data": "bmV3"})
    assert (name, len(tree["clusters"])) == ("edge-2", 2)
