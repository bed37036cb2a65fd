# Steps shared by .ci/run and .ci/full. They test the binary in $HERALD, which is the debug build
# in .ci/run and the release build in .ci/full.

step_consumers() { tests/e2e/consumers; }
step_dns-clients() { tests/peers/dns/run --check; }
step_documents() { tests/e2e/documents; }
