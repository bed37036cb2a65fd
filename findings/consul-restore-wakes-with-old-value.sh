#!/usr/bin/env bash
# A restore in Consul 1.8.7 ends open blocking queries with the value and the index from before the restore.
#
# Seen: a key is saved as "saved" and then set to "changed". A query that waits on it returns "changed" when the
# snapshot is restored, with the index that it already had. The next query with that index waits for its whole
# timeout, although the key is "saved" again.
#
# Where it matters: a watcher keeps the value that the restore has undone, for five minutes by default.
#
# Needs Debian 11's archive and curl. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'kill "${agent:-}" 2>/dev/null; wait; rm -rf "$directory"' EXIT
consul=$("$(dirname "$0")/../.ci/fetch-consul" "$directory" 2>"$directory/fetch.log") ||
    { cat "$directory/fetch.log"; exit 1; }
"$consul" version | sed -n 1p | grep 'v1\.8\.7'
"$consul" agent -server -bootstrap -data-dir "$directory/data" -bind 127.0.87.2 -client 127.0.87.2 >"$directory/agent.log" 2>&1 &
agent=$!

api=http://127.0.87.2:8500/v1
for _ in {1..200}; do curl -fs $api/health/state/passing | grep -q serfHealth && break; sleep 0.1; done
# Prints the value, the index and the seconds that the read took.
read_key() { curl -fsS -w ' %header{x-consul-index} %{time_total}\n' "$api/kv/a?raw&$1"; }

curl -fsS -o /dev/null -X PUT -d saved $api/kv/a
curl -fsS -o "$directory/a.snap" $api/snapshot
curl -fsS -o /dev/null -X PUT -d changed $api/kv/a
read -r _ index _ < <(read_key "")
read_key "index=$index&wait=60s" >"$directory/woken" &
reader=$!
sleep 1
curl -fsS -X PUT --data-binary "@$directory/a.snap" $api/snapshot
wait $reader
read -r woken woken_index woken_after <"$directory/woken"
read -r next _ next_after < <(read_key "index=$woken_index&wait=5s")
echo "the open query, with index $index: $woken, index $woken_index, after $woken_after s"
echo "the next query: $next after $next_after s"
[[ $woken == changed && $woken_index == "$index" && ${woken_after%.*} -lt 30 && $next == saved && ${next_after%.*} -ge 5 ]]
