# What the scripts of this directory share. They source this file, call `step` for each check, and end with `finish`.
# shellcheck shell=bash
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

export CARGO_TERM_COLOR=never
# Nothing is built twice here, and incremental data would take two thirds of the disk space.
export CARGO_INCREMENTAL=0
target=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")
summary=()
failures=0

# step NAME COMMAND...: runs the command, and records its time and result. A failure does not end the script.
step() {
    local name=$1 began=$SECONDS result=ok
    shift
    printf '\n=== %s\n' "$name"
    # Bash ignores -e in a function whose status is tested with `if` or `||`, so the status is read afterwards.
    set +e
    (
        set -e
        "$@"
    )
    # shellcheck disable=SC2181
    if (($?)); then
        result=FAILED
        failures=$((failures + 1))
    fi
    set -e
    summary+=("$(printf '%-6s %5d s  %s' "$result" $((SECONDS - began)) "$name")")
}

# concurrently FOREGROUND BACKGROUND: runs two functions that consist of steps. BACKGROUND has the lowest priority, and its
# output follows the output of FOREGROUND.
concurrently() {
    local work job
    work=$(mktemp --directory)
    (
        renice 19 "$BASHPID" >/dev/null
        summary=()
        failures=0
        "$2"
        printf '%s (in the background)\n' "${summary[@]}" >"$work/summary"
        exit "$failures"
    ) &>"$work/log" &
    job=$!

    "$1"

    wait "$job" || failures=$((failures + $?))
    cat "$work/log"
    mapfile -t -O "${#summary[@]}" summary <"$work/summary"
    rm -r "$work"
}

# Prints the result of each step, and exits with 1 if any step failed.
finish() {
    printf '\n'
    printf '%s\n' "${summary[@]}"
    printf '%12d s  in all, %d failed\n' "$SECONDS" "$failures"
    exit $((failures > 0))
}

# conda NAME PACKAGE...: installs packages of conda-forge into an environment of this name, and puts it on the path.
conda() {
    local prefix=$target/conda/$1
    shift
    if [[ ! -e $prefix/installed || $(<"$prefix/installed") != "$*" ]]; then
        if ! command -v micromamba >/dev/null; then
            echo "error: micromamba is not on the path, and is needed to install $*" >&2
            return 1
        fi
        rm -rf "$prefix"
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$@"
        echo "$*" >"$prefix/installed"
    fi
    export PATH=$prefix/bin:$PATH
}
