# One server for a home lab.
datacenter       = "home"
data_dir         = "/opt/consul"
server           = true
bootstrap_expect = 1
client_addr      = "0.0.0.0"
log_level        = "INFO"
enable_syslog    = true
enable_debug     = false

ui_config {
  enabled = true
}

connect {
  enabled = true
}

ports {
  grpc = 8502
}

dns_config {
  allow_stale   = true
  use_cache     = true
  cache_max_age = "10s"
  service_ttl {
    "*" = "5s"
  }
}

http_config {
  response_headers {
    Access-Control-Allow-Origin = "*"
  }
}
