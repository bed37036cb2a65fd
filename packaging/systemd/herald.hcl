# herald reads all .hcl and .json files of this directory, in the order of their names.
data_dir = "/var/lib/herald"
