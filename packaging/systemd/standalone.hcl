# A single-server cluster for trying out herald. It listens on loopback only.
#
# Before you join another cluster, stop herald, remove this file and empty /var/lib/herald.
server           = true
bootstrap_expect = 1
bind_addr        = "127.0.0.1"
ui               = true
