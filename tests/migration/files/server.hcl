# One of three production servers.
datacenter         = "dc1"
primary_datacenter = "dc1"
data_dir           = "/opt/consul"
server             = true
bootstrap_expect   = 3
encrypt            = "GOSSIP_KEY"
retry_join         = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]

auto_reload_config            = true
disable_update_check          = true
disable_kv_key_validation     = false
enable_central_service_config = true
leave_on_terminate            = false
rejoin_after_leave            = true
server_rejoin_age_max         = "168h"

tls {
  defaults {
    ca_file         = "/etc/consul.d/consul-agent-ca.pem"
    cert_file       = "/etc/consul.d/dc1-server-consul-0.pem"
    key_file        = "/etc/consul.d/dc1-server-consul-0-key.pem"
    verify_incoming = true
    verify_outgoing = true
  }
  internal_rpc {
    verify_server_hostname = true
  }
  grpc {
    verify_incoming = false
  }
}

auto_encrypt {
  allow_tls = true
}

acl {
  enabled                  = true
  default_policy           = "deny"
  down_policy              = "extend-cache"
  enable_token_persistence = true
  tokens {
    initial_management = "TOKEN"
    agent              = "TOKEN"
  }
}

ports {
  https    = 8501
  grpc     = -1
  grpc_tls = 8503
}

connect {
  enabled = true
}

peering {
  enabled = true
}

performance {
  raft_multiplier = 1
}

raft_logstore {
  backend = "wal"
  verification {
    enabled  = true
    interval = "60s"
  }
}

autopilot {
  cleanup_dead_servers = true
  min_quorum           = 3
}

limits {
  http_max_conns_per_client = 400
}

telemetry {
  prometheus_retention_time = "24h"
  disable_hostname          = true
  dogstatsd_addr            = "127.0.0.1:8125"
}
