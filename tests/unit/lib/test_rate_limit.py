"""Tests the token buckets that rate limit each source separately."""

from edgekube.lib.rate_limit import SourceBuckets, TokenBucket


def test_per_client_rate_limiter_keeps_refilling_tokens_after_the_clock_is_set_back():
    buckets = SourceBuckets(TokenBucket(rate=1.0, burst=2))
    assert [buckets.take("a", 1000.0) for _ in range(3)] == [True, True, False]
    assert not buckets.take("a", 10.0)
    assert buckets.take("a", 11.0)
    assert not buckets.take("a", 11.0)


def test_per_client_rate_limiter_discards_the_state_of_the_least_recently_seen_client():
    buckets = SourceBuckets(TokenBucket(rate=1.0, burst=1), max_sources=2)
    assert [buckets.take(source, 0.0) for source in "abac"] == [True, True, False, True]
    assert not buckets.take("a", 0.0)
    assert buckets.take("b", 0.0)
