"""Metrics as Prometheus reads them."""

from prometheus_client.parser import text_string_to_metric_families


def sample(text, name, **labels):
    """Return the value with exactly these labels; None when there is none."""
    for family in text_string_to_metric_families(text):
        for one in family.samples:
            if (one.name, one.labels) == (name, labels):
                return one.value
    return None
