#!/bin/sh
# Searches the model. `run.sh` runs about as much as the tests do, and `run.sh full` takes about
# half an hour. Exits with an error at the first counter-example.
set -eu
cd "$(dirname "$0")"
jobs=${JOBS:-$(nproc 2>/dev/null || echo 2)}
model() {
    echo "== model.py $*"
    python3 model.py --jobs "$jobs" "$@"
}
model --controls
model --depth 2 --rot
model --depth 2 --nested
model --depth 2 --journal
model --depth 2 --carry --nested
model --depth 1 --reuse --rot --nested
model --depth 2 --groups --ops ebvsfrkADcj1
model --depth 1 --groups --rot --nested --ops ebvsfrkADcj1
case ${1-} in
full)
    model --depth 3
    model --depth 3 --journal
    model --depth 2 --journal --nested
    model --depth 2 --reuse --rot
    model --depth 2 --reuse --nested
    model --depth 2 --groups --rot --ops ebvtsfrGWkxADcj12
    model --depth 3 --groups --ops evsfrkADcj1
    model --depth 3 --rot
    model --depth 3 --nested --ops ebvsfGkirTRx
    for seed in 1 2 3; do
        model --seed "$seed" --random 300 --length 10
        model --seed "$seed" --random 100 --length 12 --rot
        model --seed "$seed" --random 60 --length 12 --nested
    done
    ;;
*) model --depth 3 --ops ebvgsfGkirTR ;;
esac
