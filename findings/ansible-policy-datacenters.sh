#!/usr/bin/env bash
# Ansible's module `community.general.consul_policy` (11.4.2) cannot restrict a policy to datacenters.
#
# It documents the option `valid_datacenters`, and sends it as `ValidDatacenters`. Consul calls the field `Datacenters`,
# and rejects the unknown name with 400. Without the option, the same task succeeds.
#
# Where it matters: a playbook with that option fails, with an error about a field that the playbook does not name.
#
# Needs Debian 11's archive, curl, and Python 3.11 with pip. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'kill "${agent:-}" 2>/dev/null; wait; rm -rf "$directory"' EXIT
consul=$("$(dirname "$0")/../.ci/fetch-consul" "$directory" 2>"$directory/fetch.log") ||
    { cat "$directory/fetch.log"; exit 1; }
"$consul" version | sed -n 1p | grep 'v1\.8\.7'
cd "$directory"
python3 -m pip install --quiet --root-user-action=ignore --no-compile --target python ansible-core==2.19.15
python3 -m pip download --quiet --no-deps ansible==12.3.0
python3 -c 'import sys, zipfile
wheel = zipfile.ZipFile(sys.argv[1])
wheel.extractall("python", [name for name in wheel.namelist() if "/community/general/" in name])' ansible-*.whl

settings='acl { enabled = true, tokens { master = "root" } }'
"$consul" agent -dev -bind 127.0.94.1 -client 127.0.94.1 -hcl "$settings" >agent.log 2>&1 &
agent=$!
for _ in {1..100}; do curl -fs -o /dev/null -H 'X-Consul-Token: root' 127.0.94.1:8500/v1/acl/token/self && break; sleep 0.1; done

create_policy() {
    PYTHONPATH=$PWD/python ANSIBLE_HOME=$PWD/home LC_ALL=C.UTF-8 python3 python/bin/ansible localhost \
        -m community.general.consul_policy -a "host=127.0.94.1 token=root $1" </dev/null 2>/dev/null || true
}
plain=$(create_policy name=plain)
restricted=$(create_policy "name=restricted valid_datacenters=dc1")
printf '%s\n' "without the option: $(head -1 <<<"$plain")" "with it: $(grep '"msg"' <<<"$restricted")"
[[ $plain == *CHANGED* && $restricted == *"unknown field"*ValidDatacenters* ]]
