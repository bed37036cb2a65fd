#!/usr/bin/env bash
# Consul 1.8.7 can list another node before the node that `?near=` names.
#
# A Vivaldi coordinate has a height, which stands for the node's access link, and an estimate adds the heights of both
# ends. The catalog applies that formula to the origin too, so the origin is two of its own heights away from itself.
# A neighbour with a lower height is nearer. A prepared query with `Near` does put the origin first.
#
# Where it matters: a client that takes the first row of `?near=_agent` to prefer its own node. Two agents on one
# loaded machine have shown this with the coordinates that they had measured themselves.
#
# Needs Debian 11's archive, curl and python3. Exits with 1 if the behaviour has changed.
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

# Arguments: the node's name, its address, and its position and height in seconds.
add() {
    curl -fsS -o /dev/null -X PUT $api/catalog/register -d "{\"Node\": \"$1\", \"Address\": \"$2\", \"Service\": {\"Service\": \"web\"}}"
    curl -fsS -o /dev/null -X PUT $api/coordinate/update \
        -d "{\"Node\": \"$1\", \"Coord\": {\"Vec\": [$3, 0, 0, 0, 0, 0, 0, 0], \"Height\": $4, \"Error\": 0.2}}"
    for _ in {1..200}; do curl -fs -o /dev/null "$api/coordinate/node/$1" && break; sleep 0.1; done
}
add here 10.0.0.1 0 0.001
add there 10.0.0.2 0.0002 0.0001
curl -fsS -o /dev/null $api/query -d '{"Name": "web", "Service": {"Service": "web", "Near": "here"}}'

names() { curl -fsS "$api/$1" | python3 -c "import json, sys; print(*(it['Node']['Node'] for it in json.load(sys.stdin)$2))"; }
health=$(names 'health/service/web?near=here' '') query=$(names query/web/execute "['Nodes']")
echo "health/service/web?near=here: $health; the prepared query: $query"
[[ $health == 'there here' && $query == 'here there' ]]
