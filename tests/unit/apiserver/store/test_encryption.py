"""Tests what the encrypted store writes to its backend, and how it rotates keys."""

import io
from hashlib import sha256

import pytest

from edgekube.apiserver.store.base import (
    KeyExists,
    RevisionMismatch,
    StoreDamaged,
    StoreError,
    StoreUnavailable,
)
from edgekube.apiserver.store.encryption import (
    CHUNK_BYTES,
    PAGE_SIZE,
    EncryptedStore,
    ValueCipher,
    open_file,
    open_stream,
    seal_chunks,
    seal_file,
)
from edgekube.apiserver.store.memory import MemoryStore

OLD = {"old": b"o" * 32}
NEW = {"new": b"n" * 32}
SECRET = "/registry/core/secrets/a/s"
PLAIN = "/registry/core/configmaps/a/c"


@pytest.fixture
def backend():
    return MemoryStore()


def encrypted_store(backend, keys=OLD):
    return EncryptedStore(backend, ValueCipher(keys), ("/registry/core/secrets/",))


async def test_only_secrets_are_encrypted_and_ciphertext_is_bound_to_its_store_key(backend):
    store = encrypted_store(backend)
    for key in (SECRET, PLAIN):
        await store.put(key, b"value", expected=0)
    stored = await backend.get(SECRET)
    assert stored.value.startswith(b"k8s:enc:aesgcm:v1:old:")
    assert b"value" not in stored.value
    assert (await backend.get(PLAIN)).value == b"value"
    await backend.put(SECRET + "2", stored.value, expected=0)
    moved = await store.get(SECRET + "2")
    assert (moved.value, moved.damage) == (b"", "it cannot be decrypted")


async def test_wrong_encryption_key_is_distinguished_from_one_undecryptable_value(backend, tmp_path):
    store = encrypted_store(backend)
    await store.put(SECRET + "2", b"value", expected=0)
    await backend.put(SECRET, (await backend.get(SECRET + "2")).value, expected=0)
    with pytest.raises(StoreDamaged, match="cannot be decrypted"):
        await store.snapshot(tmp_path / "backup")
    assert await store.find_unusable_keys() == []
    assert await encrypted_store(backend, {"old": b"x" * 32}).find_unusable_keys() == ["old"]
    assert await encrypted_store(backend, NEW).find_unusable_keys() == ["old"]
    store.cipher = ValueCipher(NEW | OLD)
    await store.reencrypt()
    rotated = encrypted_store(backend, NEW)
    assert await rotated.find_unusable_keys() == []
    assert [bool(record.damage) for record in (await rotated.list("/")).records] == [True, False]


async def test_encrypted_store_conflict_errors_contain_the_decrypted_record(backend):
    store = encrypted_store(backend)
    first = await store.put(SECRET, b"1", expected=0)
    with pytest.raises(KeyExists) as exists:
        await store.put(SECRET, b"2", expected=0)
    with pytest.raises(RevisionMismatch) as changed:
        await store.delete(SECRET, expected=first.revision + 1)
    assert exists.value.current == changed.value.current == first


async def test_reencrypt_makes_all_secrets_readable_only_with_the_new_key(backend):
    store = encrypted_store(backend)
    for number in range(250):
        await store.put(f"{SECRET}{number}", b"%d" % number, expected=0)
    # This value was written before encryption was enabled.
    await backend.put(SECRET, b'{"plain": 1}', expected=0)
    store.cipher = ValueCipher(NEW | OLD)
    assert await store.reencrypt() == 251
    assert await store.reencrypt() == 0
    again = encrypted_store(backend, NEW)
    assert (await again.get(f"{SECRET}249")).value == b"249"
    assert (await again.get(SECRET)).value == b'{"plain": 1}'
    with pytest.raises(StoreUnavailable, match="the encryption key 'new' is missing"):
        await encrypted_store(backend).get(SECRET)


async def test_store_remembers_that_a_replaced_or_deleted_secret_may_still_be_on_the_disk(backend):
    store = encrypted_store(backend)
    assert store.outdated
    await store.reencrypt()
    record = await store.put(SECRET, b"1", expected=0)
    assert not store.outdated
    record = await store.put(SECRET, b"2", expected=record.revision)
    await store.put(SECRET + "2", b"1", expected=0)
    assert store.outdated
    await store.reencrypt()
    await store.delete(SECRET, expected=record.revision)
    assert store.outdated


async def test_key_stays_usable_if_a_later_value_cannot_be_decrypted(backend):
    store = encrypted_store(backend)
    await store.put(SECRET, b"value", expected=0)
    await backend.put(SECRET + "2", (await backend.get(SECRET)).value, expected=0)
    assert await store.find_unusable_keys() == []


@pytest.mark.parametrize("prefix", ["/registry/", "/registry/core/secrets/a/"])
async def test_watch_decrypts_both_values_under_one_of_several_encrypted_prefixes(backend, prefix):
    store = EncryptedStore(backend, ValueCipher(OLD), ("/registry/core/secrets/", "/other/"))
    first = await store.put(SECRET, b"1", expected=0)
    await store.put(SECRET, b"2", expected=first.revision)
    watch = store.watch(prefix, after=first.revision)
    [event] = await anext(watch)
    await watch.aclose()
    assert (event.previous.value, event.record.value) == (b"1", b"2")


async def test_snapshot_is_refused_if_the_last_of_many_secrets_cannot_be_decrypted(backend, tmp_path):
    store = encrypted_store(backend)
    for number in range(PAGE_SIZE):
        await store.put(f"{SECRET}{number}", b"value", expected=0)
    await store.snapshot(tmp_path / "backup")
    await backend.put(SECRET + "z", (await backend.get(SECRET + "0")).value, expected=0)
    with pytest.raises(StoreDamaged, match="cannot be decrypted"):
        await store.snapshot(tmp_path / "backup")


def seal_in_two_chunks(key, content, purpose):
    return b"".join(seal_chunks(key, (content[:5], content[5:]), purpose))


def open_after_header(key, sealed, purpose):
    file = io.BytesIO(b"header" + sealed)
    file.seek(len(b"header"))
    return open_stream(key, file, purpose)


@pytest.mark.parametrize("seal", [seal_file, seal_in_two_chunks])
@pytest.mark.parametrize("unseal", [open_file, open_after_header])
def test_sealed_file_opens_only_unchanged_and_with_its_key_and_purpose(seal, unseal):
    key = OLD["old"]
    content = b"abc" * (CHUNK_BYTES // 2)
    sealed = seal(key, content, "snapshot")
    assert sha256(unseal(key, sealed, "snapshot")).digest() == sha256(content).digest()
    for arguments in (
        (NEW["new"], sealed, "snapshot"),
        (key, sealed, "other"),
        (key, sealed[:100] + bytes(16) + sealed[116:], "snapshot"),
        (key, sealed[:-1], "snapshot"),
        (key, b"", "snapshot"),
    ):
        with pytest.raises(StoreError, match="another key, or is damaged"):
            unseal(*arguments)
