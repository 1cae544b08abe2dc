#!/usr/bin/env bash
# Runs all simulations of the adapters at the same time, on fresh seeds.
#
# usage: adapters/simulate.sh [SECONDS [FIRST_SEED]]
#
# Each simulation starts rounds of 50 seeds for SECONDS (900 by default), and then prints its seeds
# and its CPU time. It stops at its first failure, and prints how that ended.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:-900}
first=${2:-$(date +%s)}
round=50
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The copies keep working if the checkout is rebuilt meanwhile.
cargo test --locked --profile ci -p hardlog-openraft -p hardlog-raft-rs --test all --no-run \
    --message-format json-render-diagnostics |
    sed -n 's|.*"manifest_path":"[^"]*/\([^/"]*\)/Cargo.toml".*"executable":"\([^"]*\)".*|\1 \2|p' |
    while read -r adapter program; do cp "$program" "$work/$adapter"; done

simulate() {
    local name=$1 adapter=$2 test=$3 seed=$first end=$((SECONDS + seconds)) status=0
    local output=$work/$name.out TIMEFORMAT='%0U s user, %0S s system'
    {
        time while ((SECONDS < end && status == 0)); do
            HARDLOG_SEED=$seed HARDLOG_ROUNDS=$round "$work/$adapter" "$test" >"$output" 2>&1 &&
                grep -q ' 1 passed' "$output" && seed=$((seed + round)) || status=1
        done
    } 2>"$work/$name.time"
    ((status == 0)) || { echo "$name FAILED:"; tail -n 40 "$output"; }
    echo "$name: $((seed - first)) seeds from $first passed; $(cat "$work/$name.time")"
    return $status
}

pids=()
while read -r name adapter test; do
    simulate "$name" "$adapter" "$test" </dev/null &
    pids+=($!)
done <<'END'
openraft-0.9-plain    openraft  simulation_0_9::seeds::the_plain_store
openraft-0.9-node     openraft  simulation_0_9::seeds::a_node
openraft-0.10-plain   openraft  simulation_0_10::seeds::the_plain_store
openraft-0.10-node    openraft  simulation_0_10::seeds::a_node
raft-rs-plain         raft-rs   simulation::the_plain_store
raft-rs-node          raft-rs   simulation::a_node
raft-rs-application   raft-rs   plain::an_application
END
status=0
for pid in "${pids[@]}"; do wait "$pid" || status=1; done
exit $status
