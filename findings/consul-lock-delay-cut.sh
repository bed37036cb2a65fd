#!/usr/bin/env bash
# Consul accepts a lock-delay of five minutes and shows it in the session, but frees the lock after one minute.
#
# No error or warning tells the client that its delay was cut.
#
# Where it matters: the delay is the time in which a holder that was cut off must stop working. A holder that reads
# its session back and trusts the five minutes works beside the next holder for four of them.
#
# Needs Debian 11's archive, curl and jq, and takes a minute. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'kill "${agent:-}" 2>/dev/null; wait; rm -rf "$directory"' EXIT
consul=$("$(dirname "$0")/../.ci/fetch-consul" "$directory" 2>"$directory/fetch.log") ||
    { cat "$directory/fetch.log"; exit 1; }
"$consul" version | sed -n 1p | grep 'v1\.8\.7'
"$consul" agent -dev -bind 127.0.86.1 -client 127.0.86.1 >"$directory/agent.log" 2>&1 &
agent=$!

api() { curl -fsS -X "$1" "http://127.0.86.1:8500/v1/$2" "${@:3}"; }
for _ in {1..100}; do api GET agent/self &>/dev/null && api GET health/state/passing | grep -q serfHealth && break; sleep 0.1; done
session() { api PUT session/create -d "$1" | jq -r .ID; }

holder=$(session '{"LockDelay": "5m"}')
shown=$(api GET "session/info/$holder" | jq '.[0].LockDelay / 1e9')
api PUT "kv/lock?acquire=$holder" >/dev/null
next=$(session '{}')
api PUT "session/destroy/$holder" >/dev/null
SECONDS=0
while [[ $(api PUT "kv/lock?acquire=$next") == false ]] && ((SECONDS < 80)); do sleep 0.5; done
echo "the session showed a lock-delay of $shown s; the next holder got the lock after $SECONDS s"
((shown == 300 && SECONDS >= 59 && SECONDS <= 65))
