"""Helpers for files, directories and mounts.

Start with `files`, which writes files that survive a power cut. Use `beneath` for any directory that a pod
can modify. `mounts` wraps the mount system calls, and `disk_usage` measures directory trees.
"""
