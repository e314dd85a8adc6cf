"""Runs commands in podman containers and attaches to them.

Read `sessions` first. It uses podman's API for attach. For exec it calls the OCI runtime directly when it
can, through `oci_exec` for probes and hooks and through `oci_session` for interactive sessions.
"""
