"""Provides the release from which both stories install edgekube."""

import shutil

import pytest

from tests.support.machines.bundles import RELEASE, changed_package, package_in
from tests.system.stories.owner import NEXT_VERSION
from tools.release import repository


@pytest.fixture(scope="session")
def downloads(tmp_path_factory):
    """Return the files of the download site, which has the release in `edgekube` and a later one in `next`.

    The first package is that of `make release`, and the second differs only in its version. Both releases
    are signed with a throwaway key, because the tests cannot sign the second one with a maintainer's key.
    """
    site = tmp_path_factory.mktemp("site")
    (site / "edgekube").mkdir()
    (site / "next").mkdir()
    shutil.copy(package_in(RELEASE), site / "edgekube")
    changed_package(site / "next", NEXT_VERSION, additions={}, original=package_in(RELEASE))
    with repository.local_key(tmp_path_factory.mktemp("key")) as key:
        for release in site.iterdir():
            repository.publish(release, key)
    return site
