"""Tests that generated UIDs are unique version 4 UUIDs (RFC 9562)."""

import uuid

from edgekube.apiserver.registry.uids import BLOCK_BYTES, UUID_BYTES, UidGenerator


def test_generated_uids_are_unique_version_4_uuids():
    uids = UidGenerator()
    generated = [uids.generate() for _ in range(3 * BLOCK_BYTES // UUID_BYTES + 1)]
    assert len(set(generated)) == len(generated)
    for text in generated:
        parsed = uuid.UUID(text)
        assert str(parsed) == text
        assert parsed.version == 4
        assert parsed.variant == uuid.RFC_4122


def test_two_uid_generators_produce_different_uids():
    assert UidGenerator().generate() != UidGenerator().generate()
