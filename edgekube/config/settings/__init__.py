"""The settings of the server and the agent.

`server` and `agent` each declare a table of settings. The flags of `edgekube server`, `edgekube agent` and
`edgekube install`, the keys of the settings file and the configuration reference are derived from these
tables. Each table parses values by key, and `options_of` checks them together and returns the options.

Read `table` first.
"""
