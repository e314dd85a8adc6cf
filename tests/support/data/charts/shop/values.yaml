image: localhost/shop
tag: "1"
replicas: 2
greeting: hello
