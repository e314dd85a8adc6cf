"""Mutating and validating admission webhooks.

The `source` module parses the stored webhook configurations. The `plugin` module, which is the one to read
first, selects the webhooks that match a request and calls them.
"""
