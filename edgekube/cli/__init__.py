"""The `edgekube` command-line interface.

`main` passes kubectl's commands to kubectl if it is installed, and looks up all others with `commands`. Each
command has an `add` function that declares its arguments and a `run` function that may return an exit code.

The modules mirror the command tree: `edgekube token` is in `token`, and `edgekube admin etcd` is in
`admin.etcd`. The commands that install and run edgekube on the local machine share the package `machine`.

`help_page` turns each command's parser into `--help`, the man pages and the command reference. `parsing`,
`names`, `session`, `output` and `progress` are shared by the commands. Read `main` and `commands` first.
"""
