"""What people look at: the kind `boards`, its history, MQTT topics, metrics and the web page."""
