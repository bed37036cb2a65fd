# herald reads all .hcl and .json files of this directory, in the order of their names.
data_dir = "/var/lib/herald"

# `systemctl restart` sends SIGINT. With this line the node and its services stay in the catalog meanwhile.
skip_leave_on_interrupt = true
