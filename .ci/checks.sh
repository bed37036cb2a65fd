# Steps shared by .ci/run and .ci/full. They test the binary in $HERALD, which is the debug build
# in .ci/run and the release build in .ci/full.

step_consumers() { .ci/pytest test_consumers.py; }
step_dns-clients() { tests/peers/dns/run --check; }
step_documents() { .ci/pytest test_documents.py; }

# Prints the seeds of the simulation that have found a fault.
fixed_seeds() { grep -o '^[0-9]\+' crates/testing/sim/seeds.txt; }
