# docker compose up -d --scale web=3, and then: curl 127.0.0.1:8080
services:
  herald:
    image: herald
    command: agent -dev -client 0.0.0.0 -docker -docker-network shop
    user: "0" # root, for the engine's socket
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
  web:
    image: busybox:1.36
    command: sh -c 'hostname > /tmp/index.html; trap "sleep 2; exit" TERM; httpd -f -h /tmp & wait'
    expose: [80]
    labels: {SERVICE_NAME: web}
  proxy:
    image: haproxy:2.8
    depends_on: [herald]
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
networks:
  default: {name: shop}
