#!/usr/bin/env bash
# Consul's /v1/internal/ui/node/NAME takes long polls, but its 404 for a missing node has no X-Consul-Index.
#
# The 404 of a missing key has one, and so has the `null` of /v1/catalog/node/NAME.
#
# Where it matters: a client that follows a node takes each index from the answer before. Once the node is removed it
# has none, so its next read does not wait, and it asks as fast as the agent answers until the node is back.
#
# Needs Debian 11's archive and curl. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'kill "${agent:-}" 2>/dev/null; wait; rm -rf "$directory"' EXIT
consul=$("$(dirname "$0")/../.ci/fetch-consul" "$directory" 2>"$directory/fetch.log") ||
    { cat "$directory/fetch.log"; exit 1; }
"$consul" version | sed -n 1p | grep 'v1\.8\.7'
"$consul" agent -dev -bind 127.0.87.1 -client 127.0.87.1 >"$directory/agent.log" 2>&1 &
agent=$!

api=http://127.0.87.1:8500/v1
for _ in {1..200}; do curl -fs $api/health/state/passing | grep -q serfHealth && break; sleep 0.1; done
answer() { curl -s -o /dev/null -w '%{http_code} index=%header{x-consul-index}' "$api/$1"; }

curl -fsS -o /dev/null -X PUT $api/catalog/register -d '{"Node": "db", "Address": "10.0.0.1"}'
present=$(answer internal/ui/node/db)
curl -fsS -o /dev/null -X PUT $api/catalog/deregister -d '{"Node": "db"}'
missing=$(answer "internal/ui/node/db?wait=5s&${present#* }")
key=$(answer kv/missing) node=$(answer catalog/node/db)
echo "internal/ui/node: $present while the node exists, $missing after its removal"
echo "a missing key: $key; catalog/node: $node"
[[ $present == '200 index='[1-9]* && $missing == '404 index=' && $key == '404 index='[1-9]* && $node == '200 index='[1-9]* ]]
