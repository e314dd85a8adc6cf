"""Encryption at rest: what is on the disk, and what a new key leaves of the old one."""

import pytest

from edgekube.store.base import KeyExists, RevisionMismatch, StoreUnavailable
from edgekube.store.encryption import EncryptedStore, ValueCipher
from edgekube.store.memory import MemoryStore

OLD = {"old": b"o" * 32}
NEW = {"new": b"n" * 32}
SECRET = "/registry/core/secrets/a/s"
PLAIN = "/registry/core/configmaps/a/c"


@pytest.fixture
def below():
    return MemoryStore()


def over(below, keys=OLD):
    return EncryptedStore(below, ValueCipher(keys), ("/registry/core/secrets/",))


async def test_only_secrets_are_encrypted_and_each_belongs_to_its_name(below):
    store = over(below)
    for key in (SECRET, PLAIN):
        await store.put(key, b"value", expected=0)
    stored = await below.get(SECRET)
    assert stored.value.startswith(b"k8s:enc:aesgcm:v1:old:")
    assert b"value" not in stored.value
    assert (await below.get(PLAIN)).value == b"value"
    await below.put(SECRET + "2", stored.value, expected=0)
    with pytest.raises(StoreUnavailable, match="is of another object"):
        await store.get(SECRET + "2")


async def test_refused_writes_carry_readable_values(below):
    store = over(below)
    first = await store.put(SECRET, b"1", expected=0)
    with pytest.raises(KeyExists) as exists:
        await store.put(SECRET, b"2", expected=0)
    with pytest.raises(RevisionMismatch) as changed:
        await store.delete(SECRET, expected=first.revision + 1)
    assert exists.value.current == changed.value.current == first


async def test_a_new_key_makes_the_old_one_worthless(below):
    store = over(below)
    for number in range(250):
        await store.put(f"{SECRET}{number}", b"%d" % number, expected=0)
    await below.put(SECRET, b'{"plain": 1}', expected=0)  # Written before there was a key.
    store.cipher = ValueCipher(NEW | OLD)
    assert await store.reencrypt() == 251
    assert await store.reencrypt() == 0
    again = over(below, NEW)
    assert (await again.get(f"{SECRET}249")).value == b"249"
    assert (await again.get(SECRET)).value == b'{"plain": 1}'
    with pytest.raises(StoreUnavailable, match="the encryption key 'new' is not there"):
        await over(below).get(SECRET)
