"""Write precondition checks and list paging that the in-memory and SQLite stores share."""

from collections.abc import Sequence

from edgekube.apiserver.store.base import KeyExists, Record, RecordPage, RevisionMismatch


def check_revision(key: str, current: Record | None, expected: int) -> None:
    """Check that a key has the expected revision before it is written.

    Args:
        current: The key's current record, or None if it does not exist.
        expected: The expected revision, or 0 if the key must not exist.

    Raises:
        KeyExists: `expected` is 0, but the key exists.
        RevisionMismatch: The key has a different revision or does not exist.
    """
    if expected == 0 and current is not None:
        raise KeyExists(current)
    if expected != (current.revision if current else 0):
        raise RevisionMismatch(key, current)


def check_existing(key: str, current: Record | None, expected: int) -> Record:
    """Check that a key exists with the expected revision before it is deleted, and return its record.

    Args:
        current: The key's current record, or None if it does not exist.

    Raises:
        RevisionMismatch: The key has a different revision or does not exist.
    """
    if current is None or current.revision != expected:
        raise RevisionMismatch(key, current)
    return current


def page_of(records: Sequence[Record], *, after: str, limit: int, revision: int) -> RecordPage:
    """Return one page of a list of records.

    Args:
        records: All matching records, in key order.
        after: The page starts after this key, or at the beginning if it is "".
        limit: The maximum number of records, or 0 for all.
        revision: The revision at which the records were read.
    """
    following = [record for record in records if record.key > after] if after else records
    if not limit or len(following) <= limit:
        return RecordPage(following, revision)
    return RecordPage(following[:limit], revision, more=True, remaining=len(following) - limit)
