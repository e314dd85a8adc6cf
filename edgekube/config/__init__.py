"""The options, file paths and saved settings of the server and the agent.

The CLI parses flags into the frozen dataclasses in `options` and `node_options`, and passes them to the code
that starts each process. `paths` defines where every file is in the data directory. `cluster_name`,
`membership` and `saved_options` read and write the small files that keep settings between starts.

Read `options` first, and then `paths`.
"""
