"""The problems that both a server and an agent can have."""

from edgekube.lib.problems.entry import (
    DISK_COMMAND,
    DISK_REMEDY,
    LOG_COMMAND,
    READ_LOG,
    Entry,
)

ENTRIES = {
    "DiskNotWritable": Entry(
        summary="cannot write to its data directory",
        remedy=DISK_REMEDY,
        command=DISK_COMMAND,
        docs="nodes.md#a-disk-is-not-writable",
    ),
    "Exited": Entry(
        summary="has a service that exited with an error",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="installation.md#a-service-does-not-start",
    ),
    "CrashLoop": Entry(
        summary="has a service that keeps restarting",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="installation.md#a-service-does-not-start",
    ),
    "NotStarted": Entry(
        summary="has a service that has not started",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="installation.md#a-service-does-not-start",
    ),
    "NotResponding": Entry(
        summary="has a service that does not respond",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="nodes.md#a-disk-is-slow-or-hangs",
    ),
    "ProgramFailing": Entry(
        summary="has a helper program that keeps failing",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="logs.md#a-helper-program-keeps-failing",
    ),
    "LoopFailed": Entry(
        summary="had to restart a background task",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="logs.md#a-background-task-was-restarted",
    ),
    "RepeatedError": Entry(
        summary="keeps logging an error",
        remedy=READ_LOG,
        command=LOG_COMMAND,
        docs="logs.md#an-error-keeps-repeating",
    ),
}
