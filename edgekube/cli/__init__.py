"""The `edgekube` command-line interface.

`main` finds the command name in the arguments and looks it up in the table in `commands`. Each command has a
module with an `add` function that declares its arguments and a `run` function that returns the exit code. The
module is imported only when the command is used. kubectl's commands are passed to the real kubectl if it is
installed.

The commands are grouped into subpackages:

- `machine` installs, runs and repairs edgekube on the local machine.
- `cluster` administers the whole cluster.
- `board` prepares boards and decides which of them may join.
- `node` logs in to nodes with SSH through the agent's connection.
- `status` diagnoses problems and suggests fixes.
- `kube` has built-in versions of a few kubectl commands.

`help_page` turns each command's parser into `--help`, the man pages and the command reference.
`parsing`, `session`, `output` and `progress` are shared by the commands. Read `main` and `commands` first.
"""
