"""The audit log, which records each API request with its user and result.

Read `auditor` first. It looks up a request's level of detail in `policy`, builds the events and passes them
to `log_backend`, which writes them to a file. `auditor` keeps credentials out of the events. See
"Auditing" in the Kubernetes documentation.
"""
