# A server on a machine that also runs Nomad, whose containers query the bridge's address.
data_dir         = "/opt/consul/data"
bind_addr        = "{{ GetPrivateIP }}"
client_addr      = "127.0.0.1 {{ GetInterfaceIP \"docker0\" }}"
server           = true
bootstrap_expect = 1
ui               = true
log_json         = true
recursors        = ["10.0.0.2"]

addresses {
  grpc = "127.0.0.1"
}

ports {
  grpc     = 8502
  grpc_tls = -1
}

connect {
  enabled = true
}

dns_config {
  enable_truncate = true
  only_passing    = true
}

node_meta {
  role = "nomad"
}

watches = [
  {
    type   = "checks"
    filter = "Status == critical"
    args   = ["/bin/true"]
  },
]
