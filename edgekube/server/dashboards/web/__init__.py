"""The dashboard web page and the gateway that serves it.

Start with `gateway`, which serves the files in `static` and passes the API requests of signed-in users to
`upstream`. On a server, `stored_sessions` keeps the sessions. When the CLI serves the page, `local_server`
keeps them. `actions` defines every change that the page can make.
"""
