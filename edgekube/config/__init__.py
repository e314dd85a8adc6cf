"""The options, file paths and saved settings of the server and the agent.

`settings` declares what a user can set, and parses it into the frozen dataclasses in `options` and
`node_options`. `paths` defines where every file is in the data directory. `cluster_name`, `membership` and
`saved_options` read and write the small files that keep settings between starts.

Read `options` first, and then `paths`.
"""
