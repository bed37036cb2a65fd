# Steps that .ci/run runs with the debug binary, and .ci/full again with the shipped one: $HERALD.

step_console() { tests/e2e/console; }
step_consumers() { tests/e2e/consumers; }
step_dns-clients() { tests/peers/dns/run --check; }
step_documents() { tests/e2e/documents; }
step_secondaries() { tests/e2e/secondaries follow; }
