#!/usr/bin/env bash
# Consul refuses a JWT that has `exp` but neither `nbf` nor `iat` as "not valid yet (nbf)", until shortly before it expires.
#
# RFC 7519 makes both claims optional. Consul invents an `nbf` of 150 s before `exp`, and allows 60 s of clock skew.
#
# Where it matters: a JWT that is valid for three minutes logs in, and the same JWT with ten minutes does not. The error
# names a claim that the JWT does not have, and looks like a wrong clock.
#
# Needs Debian 11's archive, curl, jq and openssl. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'kill "${agent:-}" 2>/dev/null; wait; rm -rf "$directory"' EXIT
consul=$("$(dirname "$0")/../.ci/fetch-consul" "$directory" 2>"$directory/fetch.log") ||
    { cat "$directory/fetch.log"; exit 1; }
"$consul" version | sed -n 1p | grep 'v1\.8\.7'
"$consul" agent -dev -bind 127.0.93.1 -client 127.0.93.1 -hcl 'acl { enabled = true }' >"$directory/agent.log" 2>&1 &
agent=$!

api() { curl -s -X "$1" -H "X-Consul-Token: ${token:-}" "http://127.0.93.1:8500/v1/acl/$2" "${@:3}"; }
for _ in {1..100}; do token=$(api PUT bootstrap -f | jq -r .SecretID) && break; sleep 0.1; done
openssl genrsa -out "$directory/key" 2048 2>/dev/null
openssl rsa -in "$directory/key" -pubout 2>/dev/null |
    jq -Rs '{Name: "ci", Type: "jwt", Config: {JWTValidationPubKeys: [.]}}' | api PUT auth-method -f -d @- >/dev/null
api PUT binding-rule -f -d '{"AuthMethod": "ci", "BindType": "service", "BindName": "web"}' >/dev/null

encode() { basenc --base64url -w0 | tr -d =; }
# Logs in with a JWT that has the given claims, and prints the token's description or the error.
login() {
    local text jwt
    text=$(printf '{"alg":"RS256"}' | encode).$(printf %s "$1" | encode)
    jwt=$text.$(printf %s "$text" | openssl dgst -sha256 -sign "$directory/key" | encode)
    api POST login -d "{\"AuthMethod\": \"ci\", \"BearerToken\": \"$jwt\"}" | jq -Rrs '(fromjson? | .Description) // .'
}

now=$(date +%s)
short=$(login "{\"exp\": $((now + 180))}")
long=$(login "{\"exp\": $((now + 600))}")
issued=$(login "{\"exp\": $((now + 600)), \"iat\": $now}")
printf '%s\n' "exp in 3 minutes: $short" "exp in 10 minutes: $long" "exp in 10 minutes, with iat: $issued"
[[ $short == "token created"* && $long == *"not valid yet (nbf)"* && $issued == "token created"* ]]
