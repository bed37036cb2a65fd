#!/usr/bin/env bash
# Two holders of one Consul lock get the same LockIndex if somebody writes the key's value in between.
#
# LockIndex counts the acquisitions of a key. A plain PUT leaves the lock with its holder, but sets the count to 0.
#
# Where it matters: a resource that takes LockIndex as a fencing token cannot tell the old holder from the new one.
# It is enough that the holder itself updates the value without `?acquire`.
#
# Needs Debian 11's archive, curl and jq. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'kill "${agent:-}" 2>/dev/null; wait; rm -rf "$directory"' EXIT
consul=$("$(dirname "$0")/../.ci/fetch-consul" "$directory" 2>"$directory/fetch.log") ||
    { cat "$directory/fetch.log"; exit 1; }
"$consul" version | sed -n 1p | grep 'v1\.8\.7'
"$consul" agent -dev -bind 127.0.86.2 -client 127.0.86.2 >"$directory/agent.log" 2>&1 &
agent=$!

api() { curl -fsS -X "$1" "http://127.0.86.2:8500/v1/$2" "${@:3}"; }
for _ in {1..100}; do api GET agent/self &>/dev/null && api GET health/state/passing | grep -q serfHealth && break; sleep 0.1; done
session() { api PUT session/create -d "$1" | jq -r .ID; }

seen=()
for holder in first second; do
    id=$(session '{}')
    api PUT "kv/lock?acquire=$id" >/dev/null
    seen+=("$(api GET kv/lock | jq '.[0].LockIndex')")
    api PUT kv/lock -d working >/dev/null
    echo "the $holder holder got LockIndex ${seen[-1]}; after a plain PUT:" \
        "$(api GET kv/lock | jq -c '.[0] | {LockIndex, held: (.Session != null)}')"
    api PUT "kv/lock?release=$id" >/dev/null
done
[[ ${seen[*]} == "1 1" ]]
