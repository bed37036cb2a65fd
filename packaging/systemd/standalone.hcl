# One server that only this machine can reach: a cluster of its own, to try herald.
#
# Before this machine joins another cluster: stop herald, remove this file, and empty /var/lib/herald.
server           = true
bootstrap_expect = 1
bind_addr        = "127.0.0.1"
ui               = true
