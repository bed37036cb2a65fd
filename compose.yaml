# Three servers and a client agent. The client serves HTTP on 127.0.0.1:8500 and DNS on 127.0.0.1:8600.
# See docs/containers.md for usage.

x-agent: &agent
  image: ${HERALD_IMAGE:-herald}
  restart: unless-stopped
  # Leaving the cluster times out after 30 s.
  stop_grace_period: 35s
  environment:
    CONSUL_BIND_INTERFACE: eth0
    CONSUL_LOCAL_CONFIG: >-
      {"client_addr": "0.0.0.0", "ui": true,
       "retry_join": ["server1", "server2", "server3"], "retry_interval": "1s"}

x-server: &server
  <<: *agent
  command: agent -server -bootstrap-expect=3

services:
  server1:
    <<: *server
    hostname: server1
    volumes: ["server1:/consul/data"]
  server2:
    <<: *server
    hostname: server2
    volumes: ["server2:/consul/data"]
  server3:
    <<: *server
    hostname: server3
    volumes: ["server3:/consul/data"]
  client:
    <<: *agent
    hostname: client
    command: agent
    volumes: ["client:/consul/data", "services:/consul/config"]
    ports: ["127.0.0.1:8500:8500", "127.0.0.1:8600:8600", "127.0.0.1:8600:8600/udp"]

volumes:
  server1:
  server2:
  server3:
  client:
  services:
