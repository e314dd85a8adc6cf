"""Tests the validation of etcd URLs."""

import pytest

from edgekube.apiserver.store.base import (
    StoreError,
)
from edgekube.apiserver.store.open import open_store


@pytest.mark.parametrize(
    "url", ["etcd://a,b", "etcd://a:x?cacert=a&cert=b&key=c", "etcd://a,?cacert=a&cert=b&key=c"]
)
def test_invalid_etcd_url_error_shows_the_expected_format(url):
    with pytest.raises(StoreError, match="must have the form etcd://HOST"):
        open_store(url)
