#!/usr/bin/env bash
# Builds the examples as applications in WORK, which should be outside the checkout: first with
# raft-engine, and then with one changed line in their Cargo.toml.
#
#   compare.sh build WORK
#   compare.sh switch WORK                 writes with raft-engine, and continues on that data
#   compare.sh bench WORK [MIB [ROUNDS]]   runs both builds in turn on WORK's disk
#   compare.sh tables WORK [ROUNDS]        the same for the loads of examples/tables.rs
set -euo pipefail
crate=$(cd "$(dirname "$0")" && pwd)
usage="usage: compare.sh build|switch|bench WORK [MIB [ROUNDS]], or compare.sh tables WORK [ROUNDS]"
command=${1:?$usage}
mkdir -p "${2:?$usage}/src/bin"
cd "$2"

# Builds the programs $1 and tables-$1 with the dependency $2.
build() {
    cat >Cargo.toml <<END
[package]
name = "readys"
edition = "2024"

[dependencies]
procfs = { version = "0.18", default-features = false }
protobuf = "2"
raft-engine = $2

[workspace]
END
    cargo build --release --target-dir target
    cp target/release/readys "$1"
    cp target/release/tables "tables-$1"
}

# The MiB that the device below WORK has written.
written() {
    sync
    awk '{ print int($7 / 2048) }' "/sys/dev/block/$(findmnt -nro MAJ:MIN -T .)/stat"
}

case $command in
build)
    cp "$crate/examples/readys.rs" src/main.rs
    cp "$crate/examples/tables.rs" src/bin
    cp "$crate/../../Cargo.lock" .
    build with-raft-engine '{ version = "=0.4.2", default-features = false }'
    build with-hardlog "{ package = \"hardlog-raft-engine\", path = \"$crate\", features = [\"convert\"] }"
    ;;
switch)
    rm -rf data
    ./with-raft-engine data 1000 1 8 sync
    ./with-hardlog data 1000 1 8 sync | tee /dev/stderr | grep "^found 65536 " >/dev/null
    ./with-hardlog data 1000 1 8 sync | tee /dev/stderr | grep "^found 131072 " >/dev/null
    if ./with-raft-engine data 1000 1 8 sync; then
        echo "raft-engine has opened the converted directory" >&2
        exit 1
    fi
    echo "the application continued on its data, and raft-engine now refuses the directory"
    ;;
bench)
    for regions in ${REGIONS:-1000 30000}; do
        threads=$((regions > 1000 ? 2 : 1))
        for sync in ${SYNC:-sync nosync}; do
            for _ in $(seq "${4:-3}"); do
                for program in with-raft-engine with-hardlog; do
                    rm -rf data
                    before=$(written)
                    printf '%-16s %6s regions %-6s ' "$program" "$regions" "$sync"
                    "./$program" data "$regions" "$threads" "${3:-700}" "$sync" | tail -1 | tr '\n' ,
                    printf ' written %s; ' $(($(written) - before))
                    "./$program" data "$regions" 1 0 "$sync"
                done
            done
        done
    done
    rm -rf data
    ;;
tables)
    for load in ${LOADS:-skewed large small catalog}; do
        for _ in $(seq "${3:-3}"); do
            for program in with-raft-engine with-hardlog; do
                rm -rf data
                printf '%-16s %-8s' "$program" "$load"
                "./tables-$program" data "$load" | tr '\n' ';'
                printf ' '
                "./tables-$program" data "$load"
            done
        done
    done
    rm -rf data
    ;;
*)
    echo "$usage" >&2
    exit 2
    ;;
esac
