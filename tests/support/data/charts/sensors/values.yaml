image: localhost/sensors:1
interval: 10
