"""The web page: its files, and the gateway that serves them and passes its requests to the API."""
