# Steps that .ci/run runs with the debug binary, and .ci/full again with the shipped one: $HERALD.

step_console() { tests/shipping/console; }
step_consumers() { tests/shipping/consumers; }
step_datacenters() { tests/shipping/datacenters across failover mixed; }
step_dns-clients() { tests/peers/dns/run --check; }
step_documents() { tests/shipping/documents; }
step_secondaries() { tests/shipping/secondaries follow; }

# Runs each subcommand of benches/load briefly, in a network namespace of its own. The arguments are
# the command that starts that program.
smoke_runs() {
    local names name failed=0
    names=$("$@" list)
    for name in $names; do
        echo "--- load $name, after $SECONDS s"
        BEFORE="" CONSUL=$PWD/target/peers/usr/bin/consul \
            unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$@" "$name" --smoke || failed=1
    done
    return $failed
}
