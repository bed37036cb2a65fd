#!/usr/bin/env bash
# With translate_wan_addrs, Consul answers a service of another datacenter with its LAN address and its WAN port.
#
# The service is at 10.0.0.2:81, and its tagged address `wan` is 198.51.100.2:9081. Its agent adds a tag `wan_ipv4`
# with the LAN address by itself. DNS takes the address from that tag, and the port from `wan`.
#
# Where it matters: behind NAT, clients of other datacenters get a pair at which nothing listens. The same service is
# answered correctly if it is written to the catalog without an agent.
#
# Needs Debian 11's archive, curl and dig. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
agents=()
trap 'kill "${agents[@]}" 2>/dev/null; wait; rm -rf "$directory"' EXIT
consul=$("$(dirname "$0")/../.ci/fetch-consul" "$directory" 2>"$directory/fetch.log") ||
    { cat "$directory/fetch.log"; exit 1; }
"$consul" version | sed -n 1p | grep 'v1\.8\.7'
for number in 1 2; do
    "$consul" agent -dev -datacenter dc$number -bind 127.0.88.$number -client 127.0.88.$number \
        -hcl 'translate_wan_addrs = true' -retry-join-wan 127.0.88.1 -retry-interval-wan 1s >"$directory/$number.log" 2>&1 &
    agents+=($!)
done
for _ in {1..300}; do curl -fs 'http://127.0.88.1:8500/v1/health/state/passing?dc=dc2' | grep -q serfHealth && break; sleep 0.1; done

fields='"Address": "10.0.0.2", "Port": 81, "TaggedAddresses": {"wan": {"Address": "198.51.100.2", "Port": 9081}}'
api=http://127.0.88.2:8500/v1
curl -fsS -o /dev/null -X PUT $api/agent/service/register -d "{\"Name\": \"by-agent\", $fields}"
curl -fsS -o /dev/null -X PUT $api/catalog/register \
    -d "{\"Node\": \"vm\", \"Address\": \"10.0.0.2\", \"Service\": {\"Service\": \"by-catalog\", $fields}}"

ask() { dig @127.0.88.1 -p 8600 +short "$1.service.dc2.consul" "$2"; }
pair() { echo "$(ask "$1" A):$(ask "$1" SRV | cut -d' ' -f3)"; }
for _ in {1..100}; do [[ $(ask by-agent A) ]] && break; sleep 0.1; done
agent=$(pair by-agent) catalog=$(pair by-catalog)
echo "registered at an agent: $agent; written to the catalog: $catalog"
[[ $agent == 10.0.0.2:9081 && $catalog == 198.51.100.2:9081 ]]
