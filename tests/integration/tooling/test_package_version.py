"""Tests that dpkg orders the versions of successive builds correctly."""

import itertools
import os
import subprocess

from tools.deb.version import Checkout, inspect_checkout, package_version

DAY = 86400
JANUARY_2026 = 1767225600


def is_newer(version, other):
    return subprocess.run(["dpkg", "--compare-versions", version, "gt", other], check=False).returncode == 0


def test_package_version_increases_with_every_commit_tag_and_local_edit(tmp_path):
    lock = tmp_path / "requirements/runtime.txt"
    lock.parent.mkdir()
    versions = []

    def git(*arguments, day=0):
        environment = os.environ | {"GIT_COMMITTER_DATE": f"{JANUARY_2026 + day * DAY} +0000"}
        identity = ("-c", "user.name=Test", "-c", "user.email=test@localhost")
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, env=environment, check=True)

    def edit(text, *, day):
        lock.write_text(text)
        os.utime(lock, (JANUARY_2026 + day * DAY,) * 2)

    def commit(text, *, day):
        edit(text, day=day)
        git("add", ".")
        git("commit", "--message", text, day=day)

    def build(version="0.1.0", *, python=JANUARY_2026):
        versions.append(package_version(version, inspect_checkout(tmp_path, version), bundled_dates=[python]))

    edit("a source archive", day=0)
    build()
    git("init")
    commit("first", day=1)
    build()
    commit("rebased in the same second", day=1)
    build()
    git("tag", "v0.1.0")
    build()
    build(python=JANUARY_2026 + DAY)
    edit("a newer library that is not committed", day=2)
    build()
    edit("an even newer library", day=3)
    build()
    commit("the newer library", day=4)
    build()
    commit("release candidate", day=5)
    git("tag", "v0.2.0rc1")
    build("0.2.0rc1")
    commit("release", day=6)
    git("tag", "v0.2.0")
    build("0.2.0")

    assert versions[3].startswith("0.1.0-")
    for older, newer in itertools.pairwise(versions):
        assert is_newer(newer, older), versions


def test_package_version_increases_when_any_bundled_package_is_updated():
    def version(*days):
        dates = [JANUARY_2026 + day * DAY for day in days]
        return package_version("0.1.0", Checkout(changed=0, on_tag=True), bundled_dates=dates)

    assert version(30, 1) == version(30, 1)
    assert is_newer(version(30, 2), version(30, 1))
