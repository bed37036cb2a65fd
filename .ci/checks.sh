# Steps that .ci/run runs with the debug binary, and .ci/full again with the shipped one: $HERALD.

step_console() { tests/shipping/console; }
step_consumers() { tests/shipping/consumers; }
step_dns-clients() { tests/peers/dns/run --check; }
step_documents() { tests/shipping/documents; }
step_secondaries() { tests/shipping/secondaries follow; }
