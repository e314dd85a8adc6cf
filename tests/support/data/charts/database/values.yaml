image: localhost/db:1
replicas: 2
storage: ""
