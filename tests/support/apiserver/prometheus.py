"""Parses metrics in the Prometheus text format."""

from prometheus_client.parser import text_string_to_metric_families


def sample(text, name, **labels):
    """Return the value of the sample with this name and exactly these labels, or None."""
    for family in text_string_to_metric_families(text):
        for one in family.samples:
            if (one.name, one.labels) == (name, labels):
                return one.value
    return None
