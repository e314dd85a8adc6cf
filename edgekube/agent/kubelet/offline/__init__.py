"""The features that a node provides by itself while it cannot reach the server.

Ordinary pods keep running from the desired state that `agent.link` stores on disk. This package adds the
following features. Read `autonomy` first, which composes the first two.

- `backlog` stores events and metrics, and sends them after the node reconnects.
- `cron_jobs` and `cron_plan` run the CronJobs that are pinned to the node.
- `fencing`, `fence_guard` and `guard_process` stop the pods that must not run on an offline node.
- `boot_order` starts pods in order of priority after a reboot.
- `local_streams` supports the local API, through which root can manage the node's pods without a server.
"""
