"""Tests the logic of the Ansible collection without running Ansible.

`make system-test SUITE=installation/ansible` runs its playbooks.
"""

import hashlib
import runpy
import ssl
import sys
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
import yaml

import edgekube
from edgekube.api.edge.host_changes import Request
from edgekube.config.joining.authority_history import history_file
from edgekube.install import service_settings
from edgekube.install.bundle import write_checksums
from edgekube.install.host_changes.plan import Entry, Journal, with_result
from tests.support.paths import REPO_ROOT

COLLECTION = REPO_ROOT / "ansible"


def load(plugin):
    return runpy.run_path(str(COLLECTION / "plugins" / f"{plugin}.py"))


def test_ansible_collection_version_matches_the_package_version():
    assert yaml.safe_load((COLLECTION / "galaxy.yml").read_text())["version"] == edgekube.__version__


def test_ansible_collection_reads_both_k3s_inventory_layouts():
    members = load("filter/members")["members"]
    assert members({"server": ["b"], "agent": ["a"]}) == ["b", "a"]
    assert members({"master": ["b"], "node": ["a", "b"]}, "agent") == ["a"]


def test_ansible_filter_converts_k3s_flags_to_edgekube_settings():
    config = {"node-label": ["a=b"], "kubelet-arg": ["max-pods=20"], "token": "secret", "tls-san": "x"}
    line = (
        "--disable traefik,servicelb,metrics-server --disable=local-storage,coredns "
        "--node-label 'c=d' --tls-san=y --disable-agent --flannel-backend=wireguard-native"
    )
    assert load("filter/settings")["settings"]([config, line, None]) == {
        "settings": {
            "node-labels": "a=b,c=d",
            "max-pods": "20",
            "tls-san": ["x", "y"],
            "disable": ["traefik", "servicelb", "metrics-server", "local-storage"],
            "role": "server",
            "flannel-backend": "wireguard-native",
        },
        "ignored": ["token", "disable=coredns"],
    }


def test_ansible_filter_keeps_unnamed_settings_and_all_certificate_names():
    settings = load("filter/settings")["settings"]
    present = {"server": "https://fleet:6443", "node-labels": "a=b", "tls-san": "fleet"}
    expected = {"server": "https://fleet:6443", "node-labels": "a=c", "tls-san": ["fleet", "lan"]}
    for kept in (present, expected):
        assert settings(["--node-label a=c --tls-san lan"], kept=kept)["settings"] == expected


def test_every_setting_converted_from_k3s_flags_exists_in_edgekube():
    tables = load("filter/settings")
    names = {
        *tables["RENAMED"].values(),
        *(name for name, _ in tables["REPLACED"].values()),
        *tables["REPEATED"],
    }
    assert names.difference(*map(service_settings.keys_of, ("server", "agent"))) == {"role"}


def test_ansible_accumulates_exactly_the_repeatable_settings():
    tables = load("filter/settings")
    declared = {
        each.key for table in service_settings.TABLES.values() for each in table if each.is_repeatable
    }
    assert tables["REPEATED"] | tables["COMMA_SEPARATED"] == declared


def test_ansible_copies_only_the_requested_edgekube_version_and_missing_or_outdated_packages(tmp_path):
    bundle = load("plugin_utils/bundle")
    repository = "debs/trixie-arm64"
    (tmp_path / repository).mkdir(parents=True)
    for name in (
        "install.sh",
        "edgekube_1.0~20260101.7-99_arm64.deb",
        "edgekube_1.1-99_arm64.deb",
        f"{repository}/included",
    ):
        (tmp_path / name).touch()
    index = "".join(
        f"Package: {name}\nVersion: 2\nFilename: ./{name}.deb\n\n" for name in ("old", "same", "new")
    )
    (tmp_path / repository / "Packages").write_text(index)
    (tmp_path / "SHA256SUMS").write_text(f"0  {repository}/Packages\n")
    with pytest.raises(ValueError, match="edgekube_version"):
        bundle["select"](tmp_path, "arm64", release="trixie")
    with pytest.raises(ValueError, match="--release bookworm"):
        bundle["select"](tmp_path, "arm64", release="bookworm", version="1.1")
    chosen = bundle["select"](tmp_path, "arm64", release="trixie", version="v1.0")
    sent = bundle["files_to_send"](chosen, {"old": "1", "same": "2"})
    assert [Path(name).stem for name in sent if name.endswith(".deb")] == [
        "edgekube_1.0~20260101.7-99_arm64",
        "old",
        "new",
    ]


def test_ansible_sends_no_file_that_has_changed_since_the_signature_was_checked(tmp_path):
    bundle = load("plugin_utils/bundle")
    package = tmp_path / "edgekube_1_arm64.deb"
    package.write_text("real")
    write_checksums(tmp_path)
    chosen = bundle["select"](tmp_path, "arm64", release="trixie") | {"keyring": "key.gpg"}
    bundle["write_archive"](tmp_path / "sent", chosen, names=[package.name])
    package.write_text("forged")
    for changed in (package.name, "SHA256SUMS"):
        with pytest.raises(ValueError, match=f"{changed} has changed"):
            bundle["write_archive"](tmp_path / "sent", chosen, names=[package.name])
        write_checksums(tmp_path)


def test_ansible_tasks_that_ignore_unreachable_hosts_do_not_abort_the_play():
    files = [*COLLECTION.glob("playbooks/*.yml"), *COLLECTION.glob("roles/*/tasks/*.yml")]
    items = [item for file in files for item in yaml.safe_load(file.read_text())]
    tasks = [task for item in items for task in item.get("tasks", [item]) if "ignore_unreachable" in task]
    assert {task.get("any_errors_fatal") for task in tasks} == {False}


def tasks_in(items):
    """Yield the tasks of plays and blocks."""
    for item in items:
        nested = [item[key] for key in ("pre_tasks", "tasks", "block", "always", "rescue") if key in item]
        if not nested:
            yield item
        for tasks in nested:
            yield from tasks_in({"delegate_to": item.get("delegate_to")} | task for task in tasks)


@pytest.mark.attack("stolen board", "returns false data to Ansible")
def test_every_ansible_task_that_runs_on_a_host_discards_the_facts_of_that_host():
    routes = yaml.safe_load((COLLECTION / "meta/runtime.yml").read_text())["plugin_routing"]["action"]
    assert {route["redirect"] for route in routes.values()} == {"edgekube.fleet.untrusted"}
    local = (
        "assert debug fail group_by import_playbook import_role import_tasks include_role include_tasks meta "
        "set_fact"
    )
    allowed = {f"ansible.builtin.{name}" for name in local.split()}
    allowed |= {f"edgekube.fleet.{name}" for name in (*routes, "package")}
    patterns = ("playbooks/*.yml", "roles/*/tasks/*.yml", "roles/*/handlers/*.yml")
    files = [file for pattern in patterns for file in COLLECTION.glob(pattern)]
    items = [item for file in files for item in yaml.safe_load(file.read_text())]
    assert {item.get("gather_facts") for item in items if "hosts" in item} == {False}
    for task in tasks_in(items):
        if "hosts" not in task and task.get("delegate_to") != "localhost":
            assert task.keys() & allowed, task["name"]


@pytest.mark.parametrize(
    ("host", "name"),
    [("Shed", "shed"), ("pi.lan", "pi.lan"), ("10.0.0.21", "node-10-0-0-21"), ("fd00::1", "node-fd00-1")],
)
def test_ansible_derives_the_node_name_from_the_inventory(host, name):
    assert load("filter/node_name")["node_name"](host) == name


def load_module(name, monkeypatch):
    # Ansible is not installed for the unit tests.
    for module in ("ansible.module_utils.basic", "ansible.plugins.module_utils.program"):
        monkeypatch.setitem(sys.modules, module, Mock())
    source = str(COLLECTION / f"plugins/modules/{name}.py")
    return runpy.run_path(source, run_name=f"ansible.plugins.modules.{name}")


@pytest.mark.parametrize(
    ("kinds", "phase", "is_needed"),
    [
        ([], "", True),
        (["package"], "Complete", False),
        (["package"], "Progressing", False),
        (["package"], "RolledBack", True),
        (["package", "settings"], "RolledBack", False),
    ],
)
def test_ansible_repeats_an_upgrade_only_after_its_own_rollback(monkeypatch, kinds, phase, is_needed):
    plan = load_module("upgrade_plan", monkeypatch)["plan"]
    changes = [{"kind": kind, "name": "2"} for kind in kinds]
    assert plan("2", changes, phase=phase, node_versions=["1", "2"])["needs_rollout"] == is_needed


@pytest.mark.parametrize(
    ("node", "phase"),
    [
        ({"state": "Offline", "reason": "NodeOffline"}, "Complete"),
        ({"state": "Offline", "reason": "OfflineAfterSwitch"}, "Progressing"),
        ({"state": "Updated"}, "Progressing"),
    ],
)
def test_ansible_waits_for_a_node_that_the_upgrade_may_have_harmed(monkeypatch, node, phase):
    status = {"phase": "Progressing", "reason": "WaitingForNodes", "nodes": [node]}
    assert load_module("upgrade_result", monkeypatch)["phase_of"](status) == phase


def test_ansible_facts_name_the_same_cluster_before_and_after_ca_rotations(tmp_path, monkeypatch):
    fingerprint = load_module("board_facts", monkeypatch)["fingerprint"]
    first, second, third, foreign = (ssl.DER_cert_to_PEM_cert(name) for name in (b"1", b"2", b"3", b"other"))

    def cluster_of(current, *history):
        file = tmp_path / "server-ca.crt"
        file.write_text(f"{current}# crc32: 0\n")
        if history:
            history_file(file).write_text("".join(history))
        return fingerprint(file)

    cluster = hashlib.sha256(b"1").hexdigest()
    assert fingerprint(tmp_path / "server-ca.crt") == ""
    assert cluster_of(first) == cluster
    assert cluster_of(second, second, first) == cluster
    assert cluster_of(third, third, second, first) == cluster
    assert cluster_of(second, third, second, first) == cluster, "a power cut can leave the history ahead"
    assert cluster_of(foreign, second, first) == hashlib.sha256(b"other").hexdigest()


def test_settings_from_the_cluster_stay_known_after_its_restore(monkeypatch):
    cluster_keys = load_module("board_facts", monkeypatch)["cluster_keys"]
    entries = {"1": Entry(state="applied", keys=("max-pods",)), "2": Entry(state="failed", keys=("server",))}
    journal = Journal(series="first", entries=entries)
    monkeypatch.setitem(cluster_keys.__globals__, "read", lambda _: msgspec.json.encode(journal))
    for series in ("first", "second", "third"):
        journal = with_result(journal, Request(series=series), status=None)
        assert cluster_keys() == "max-pods"


@pytest.mark.attack("stolen board", "returns false data to Ansible")
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("images", ["a"] * 257),
        ("images", ["a" * 256]),
        ("images", [".."]),
        ("config", "a: &a [1, 1]\nb: [*a, *a]"),
        ("config", "[" * 1000 + "]" * 1000),
        ("config", "%TAG ! tag:example.org,2000:\n---\na: 1"),
        ("config", "a: !!binary eA=="),
        ("config", "a: ["),
        ("version", "1" * 129),
        ("data_dir", "/" * 5000),
    ],
    ids=lambda value: str(value)[:12],
)
def test_facts_that_could_exhaust_the_control_node_are_refused(name, value):
    plugin = load("plugin_utils/host_results")
    facts = dict.fromkeys(plugin["PATTERNS"], "") | {
        "architecture": "arm64",
        "data_dir": "/var/lib/edgekube",
        "config": "role: server\ntls-san: ['*.example.org']\n",
        "images": ["a" * 64] * 256,
        "has_etcd": False,
        "server_is_running": True,
    }
    assert plugin["checked_facts"]({"ansible_facts": {"edgekube": facts}}) == facts
    with pytest.raises(ValueError, match=f"invalid value for {name}\\."):
        plugin["checked_facts"]({"ansible_facts": {"edgekube": facts | {name: value}}})
