"""API Priority and Fairness (KEP-1040), which prevents one client from starving the others.

Read `dispatcher` first. It classifies each request with `flow_schemas`, then gives it a concurrency slot (a
seat) or queues it in a `queueset`. The `bootstrap` module defines the default configuration.
"""
