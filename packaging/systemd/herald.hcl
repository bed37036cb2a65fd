# herald reads all .hcl and .json files in this directory, sorted by name.
data_dir = "/var/lib/herald"
