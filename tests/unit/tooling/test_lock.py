"""Tests that the lock files in requirements/ agree with pyproject.toml and with each other."""

import tomllib
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import REPO_ROOT
from tools.lock import read_pins

PROJECT = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())
DECLARED = {"runtime": PROJECT["project"]["dependencies"], **PROJECT["dependency-groups"]}
ENVIRONMENTS = [
    {
        "sys_platform": "linux",
        "platform_machine": machine,
        "python_version": python,
        "python_full_version": f"{python}.2",
    }
    for machine in ("x86_64", "aarch64", "armv7l")
    for python in ("3.11", "3.13")
]


def applicable(texts, environment):
    requirements = map(Requirement, texts)
    return [each for each in requirements if not each.marker or each.marker.evaluate(environment)]


def locked_versions(name, environment):
    pins = [pin.requirement for pin in read_pins(REPO_ROOT / f"requirements/{name}.txt")]
    return {each.name: str(each.specifier).removeprefix("==") for each in applicable(pins, environment)}


def unsatisfied(requirements, versions):
    return [
        str(each)
        for each in requirements
        if (version := versions.get(canonicalize_name(each.name))) is None or version not in each.specifier
    ]


@pytest.mark.parametrize("name", DECLARED)
def test_lock_file_satisfies_pyproject(name):
    assert all(pin.hashes for pin in read_pins(REPO_ROOT / f"requirements/{name}.txt"))
    for environment in ENVIRONMENTS:
        required = applicable(DECLARED[name], environment)
        assert not unsatisfied(required, locked_versions(name, environment)), "Run `make lock`."


def test_build_lock_file_contains_the_build_backend():
    required = applicable(PROJECT["build-system"]["requires"], {})
    assert not unsatisfied(required, locked_versions("build", {}))


def test_dependency_lock_files_can_be_installed_together():
    for environment in ENVIRONMENTS:
        pins = {pin for name in DECLARED for pin in locked_versions(name, environment).items()}
        assert sorted(dict(pins).items()) == sorted(pins)


def test_runtime_dependency_lock_file_lists_exactly_the_required_python_packages():
    environment = {"extra": ""}
    needed = set()
    pending = applicable(DECLARED["runtime"], environment)
    while pending:
        name = canonicalize_name(pending.pop().name)
        if name not in needed:
            pending += applicable(metadata.requires(name) or (), environment)
        needed.add(name)
    assert set(locked_versions("runtime", environment)) == needed


@pytest.mark.parametrize("line", ["--index-url file:///wheels", "h11 @ file:///h11.whl", "h11>=0.14"])
def test_dependency_lock_file_may_contain_only_exact_versions(tmp_path, line):
    path = tmp_path / "lock.txt"
    path.write_text("h2==4.1.0 \\\n    --hash=sha256:00\n")
    assert [(pin.name, pin.version, pin.hashes) for pin in read_pins(path)] == [
        ("h2", "4.1.0", ("sha256:00",))
    ]
    path.write_text(line)
    with pytest.raises(ValueError, match="expected NAME==VERSION"):
        read_pins(path)
