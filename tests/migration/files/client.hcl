# A client agent of the servers in server.hcl.
datacenter = "dc1"
data_dir   = "/opt/consul"
encrypt    = "GOSSIP_KEY"
retry_join = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]

enable_local_script_checks = true
use_streaming_backend      = true

tls {
  defaults {
    ca_file         = "/etc/consul.d/consul-agent-ca.pem"
    verify_incoming = false
    verify_outgoing = true
  }
  internal_rpc {
    verify_server_hostname = true
  }
}

auto_encrypt {
  tls = true
}

acl {
  enabled                  = true
  default_policy           = "deny"
  enable_token_persistence = true
  tokens {
    agent                            = "TOKEN"
    dns                              = "TOKEN"
    config_file_service_registration = "TOKEN"
  }
}

ports {
  grpc = 8502
}

service {
  name = "web"
  port = 80
  tags = ["v1"]
  check {
    args     = ["/bin/true"]
    interval = "1s"
  }
}
