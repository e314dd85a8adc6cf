"""Tests that a damaged value never becomes an intact one."""

from edgekube.apiserver.store.base import Record
from edgekube.apiserver.store.checksums import seal_record, unseal
from edgekube.apiserver.store.encryption import EncryptedStore, ValueCipher
from edgekube.apiserver.store.memory import MemoryStore

INTACT = Record("/a/intact", b"value", 2, 2)
DAMAGED = Record("/a/damaged", b"", 3, 3, "wrong checksum")


def test_damaged_record_and_value_of_another_key_stay_damaged_in_a_copy():
    assert unseal(seal_record(INTACT, b"key"), b"key") == (b"value", "")
    for stored in (seal_record(DAMAGED, b"key"), seal_record(INTACT, b"other")):
        assert unseal(stored, b"key") == (b"", "its checksum does not match")


async def test_key_rotation_does_not_replace_a_damaged_value_with_an_empty_one():
    store = EncryptedStore(MemoryStore([INTACT, DAMAGED]), ValueCipher({"new": bytes(32)}), ("/a/",))
    assert await store.reencrypt() == 1
    assert await store.get(DAMAGED.key) == DAMAGED
