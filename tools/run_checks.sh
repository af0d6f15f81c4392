#!/bin/bash
# Runs the named checks one after the other, even if one fails, and ends with a table. Fails if a check failed.
#
#   tools/run_checks.sh lint types unit conformance core
#
# JOBS: processes at once (2). RECIPES: of the matrix, by commas (all). SCHEDULES: simulated for each recipe (2000).
# OLDER: releases of etcd besides the newest (etcd36,etcd35,etcd34). PYTHONS: besides that of .venv ("3.12 3.13 3.14").
# BACKGROUND: those of the named checks that run beside the others, on the processor time that these leave (none).
# Only checks without a real clock can do so.
set -uo pipefail

cd "$(dirname "$0")/.."
# The tests start thousands of processes. With this set, each of them compiles all of coord again.
unset PYTHONDONTWRITEBYTECODE
bin="$PWD/.venv/bin"
jobs="${JOBS:-2}"
waiting=$((jobs * 2)) # tests that mostly wait for servers: more of them fit
logs="$(mktemp -d)"
limit=300 # seconds for one test
background=
trap '[ -z "$background" ] || kill -- "-$background"; rm -rf "$logs"' EXIT

# Tests that fail get one more run, alone: on a busy machine a process can starve for longer than a lease lives. The
# table names them as flaky. More than four failures are no accident and are not repeated.
pytest() {
    local cache=(-o "cache_dir=$logs/cache.$name") code=0
    "$bin/python" -m pytest -q --timeout="$limit" --dist worksteal "${cache[@]}" "$@" || code=$?
    [ "$code" = 1 ] || return "$code"
    "$bin/python" -c 'import json, sys; print(*json.load(open(sys.argv[1])), sep="\n")' \
        "$logs/cache.$name/v/cache/lastfailed" >"$logs/failed.$name"
    [ "$(wc -l <"$logs/failed.$name")" -le 4 ] || return "$code"
    echo "=== once more, alone ==="
    "$bin/python" -m pytest -q --timeout="$limit" "${cache[@]}" "$@" --last-failed -n 0 || return
    cat "$logs/failed.$name" >>"$logs/flaky"
}

# --- make test

check_lint() {
    "$bin/ruff" format --check . && "$bin/ruff" check . && "$bin/lint-imports" --no-logo --no-cache &&
        "$bin/ruff" check --config tools/portability.toml coord recipes integrations
}

check_types() {
    local failed=0
    "$bin/pyright" --pythonpath "$bin/python" &
    "$bin/mypy" coord tests benchmarks tools || failed=1
    pytest tests/typing || failed=1 # after mypy, whose cache it uses
    wait $! && return "$failed"
}

check_style() { pytest tests/style; }

not_unit=(--ignore=tests/{conformance,e2e,simulation,typing})

check_unit() { pytest -n "$jobs" tests "${not_unit[@]}" --servers=bundled -m "not real_etcd"; }

check_conformance() { pytest -n "$waiting" tests/conformance --servers=bundled -m "not real_etcd"; }

# The process tests of the main promises: one owner after a kill or a fork, durable writes, the local server.
core=(tests/e2e/server/test_durability.py tests/e2e/client/test_{exit,fork_recipes,frozen_holder,local_server}.py)

check_core() {
    pytest -n "$waiting" "${core[@]}" tests/e2e/matrix -m "not slow" --servers=bundled \
        --recipes=lock,election,queue,registry,config
}

# --- make test-all

# Zensical prints Griffe's warnings about docstrings, but does not count them.
check_docs() {
    "$bin/python" -m zensical build --strict --clean 2>&1 | tee "$logs/zensical" &&
        ! grep -qE '^(griffe|mkdocstrings)' "$logs/zensical" && pytest tests/e2e/docs
}

# What `make test` leaves out because it needs a program of etcd.
check_etcd() { pytest -n "$waiting" tests/conformance tests/e2e/server/test_certificate_chains.py -m real_etcd; }

check_process() { pytest -n "$waiting" tests/e2e/{cli,client,server,load} "${core[@]/#/--ignore=}" -m "not slow" --servers=bundled; }

check_installations() { pytest -n "$jobs" tests/e2e/installations; }

# The integrations with the oldest allowed version of each framework.
check_oldest() {
    "$bin/python" -m tools.oldest_frameworks >"$logs/oldest.txt" &&
        "$bin/uv" venv --quiet --allow-existing --python "$bin/python" .venv-oldest &&
        "$bin/uv" pip install --quiet --python .venv-oldest --constraint "$logs/oldest.txt" --editable '.[test]' &&
        bin="$PWD/.venv-oldest/bin" pytest -n "$waiting" tests/integrations tests/e2e/integrations \
            -m "not slow" -k "not e2e or test_works" -W ignore::DeprecationWarning
}

# Frameworks with coord's integrations, whose processes and server are killed.
check_integrations() { pytest -n "$waiting" tests/e2e/integrations -m "not slow"; }

check_console() { pytest -n "$jobs" tests/e2e/console; }

# These saturate the processors, and would starve the other slow tests.
check_load() { pytest -n "$jobs" tests/e2e/load -m slow --servers=bundled; }

check_slow() {
    pytest -n "$waiting" tests/e2e/{cli,client,server,integrations} -m slow --servers=bundled
}

check_releases() { pytest -n "$waiting" tests/conformance --servers="${OLDER:-etcd36,etcd35,etcd34}"; }

# Recipes on three members, one of which is killed and restarted all the time.
check_cluster() { pytest -n "$jobs" --servers=cluster tests/conformance/test_{lock,election,queue,registry,config}.py; }

check_matrix() { pytest -n "$waiting" tests/e2e/matrix --recipes="${RECIPES:-}"; }

# Recipes, Raft and whole members, in simulated time.
check_sim() { pytest -n "$jobs" tests/simulation; }

# More schedules than tests/simulation/recipes has, for whoever changes a recipe or the server.
check_schedules() {
    local failed=0 scenario simulator
    for scenario in $("$bin/python" -c 'from tests.simulation.recipes.simulator.runner import SCENARIOS; print(*SCENARIOS)'); do
        "$bin/python" -m tests.simulation.recipes "$scenario" --schedules "${SCHEDULES:-2000}" --jobs "$jobs" || failed=1
    done
    for simulator in raft members; do
        "$bin/python" -m "tests.simulation.$simulator" --schedules "${SCHEDULES:-2000}" --jobs "$jobs" || failed=1
    done
    return "$failed"
}

# What differs between Pythons: start methods, fork, exit, TLS, and the private attributes that coord uses.
differing=(
    "tests/e2e/client/test_documents.py::test_its_programs_run[README]"
    "tests/e2e/client/test_inheritance.py::test_no_child_gets_its_parents_lock[password]"
    "tests/e2e/client/test_fork_recipes.py::test_a_child_inherits_nothing_and_the_parent_keeps_everything["{fork,spawn,forkserver}"-blocking]"
    tests/e2e/client/test_exit.py
    tests/e2e/client/test_dead_holder.py::test_a_killed_holder_loses_its_sessions_but_not_its_explicit_leases
    tests/e2e/server/test_certificate_chains.py::test_resuming_a_session_does_not_hide_a_revoked_ca
    tests/e2e/integrations/test_flask.py::test_stays_registered_while_workers_are_replaced
    tests/conformance/test_client_transport.py::test_both_sides_show_certificates
    tests/recipes/registry/test_serving.py
)

# The other supported Pythons, each with the oldest allowed dependencies.
check_pythons() {
    local failed=0 version each running=()
    for version in ${PYTHONS:-3.12 3.13 3.14}; do
        prepare_python "$version" || return
        name="python$version" bin="$PWD/.venv-$version/bin" pytest --servers=bundled "${differing[@]}" \
            >"$logs/python$version" 2>&1 &
        running+=($!)
    done
    for each in "${running[@]}"; do wait "$each" || failed=1; done
    tail -n +1 "$logs"/python3*
    return "$failed"
}

# Prefers conda-forge's builds, which lack some functions of `os`. Without micromamba, uv finds or downloads a Python.
prepare_python() {
    local venv=".venv-$1" python="$1"
    if cmp -s pyproject.toml "$venv/installed"; then return; fi
    if command -v micromamba >/dev/null; then
        python="$PWD/$venv-conda/bin/python"
        [ -x "$python" ] ||
            micromamba create --quiet --yes --prefix "$PWD/$venv-conda" --channel conda-forge --no-pyc "python=$1" || return
    fi
    "$bin/uv" venv --quiet --clear --python "$python" "$venv" &&
        "$bin/uv" pip install --quiet --python "$venv" --resolution lowest-direct --requirements pyproject.toml \
            --extra={discovery,tls,jwt,flask,prometheus} &&
        "$bin/uv" pip install --quiet --python "$venv" --editable . \
            pytest pytest-{timeout,xdist} hypothesis gunicorn "psycopg[binary]" &&
        cp pyproject.toml "$venv/installed"
}

# --- make windows, make macos

check_windows() {
    local failed=0
    tools/wine.sh -m pytest -q -p no:cacheprovider --basetemp="Z:$logs/windows.tmp" @tests/portable.txt \
        -m "not linux and not socket_table" || failed=1
    pytest tests/e2e/portable/test_mixed.py -k windows --servers=bundled || failed=1
    tools/wine.sh --stop
    return "$failed"
}

check_macos() {
    PYTHONPATH="$PWD/tools/macos" pytest -n "$waiting" @tests/portable.txt &&
        pytest tests/e2e/portable/test_mixed.py -k macos --servers=bundled
}

# What needs no clock: types on the other systems, the workflow, and a clone without symlinks.
check_portability() {
    local failed=0 platform clone="$logs/clone"
    for platform in darwin win32; do
        "$bin/mypy" --platform "$platform" --cache-dir ".mypy_cache/$platform" coord || failed=1
    done
    [ -x .venv-actionlint/bin/actionlint ] ||
        micromamba create --quiet --yes --prefix "$PWD/.venv-actionlint" --channel conda-forge actionlint ||
        echo "actionlint is installed with micromamba, which must be on the PATH"
    .venv-actionlint/bin/actionlint .github/workflows/*.yml || failed=1
    git -c core.symlinks=false checkout-index --all --prefix="$clone/" && [ ! -L "$clone/coord/recipes" ] &&
        "$bin/uv" venv --quiet --python "$bin/python" "$clone/.venv" &&
        "$bin/uv" pip install --quiet --python "$clone/.venv" --editable "$clone" &&
        (cd "$clone" && .venv/bin/python -c \
            'import coord, coord.integrations.logging; coord.connect("memory://").counter("a").add()') || failed=1
    return "$failed"
}

# --- make etcd-tests

# etcd-tests would build them, too. As a check of its own, this can run in the background.
check_etcd-build() { "$bin/python" -m tests.e2e.etcd_suites --build; }

check_etcd-tests() { "$bin/python" -m tests.e2e.etcd_suites --jobs "$jobs" --flaky "$logs/flaky"; }

# --- the table

run() {
    local name="$1" began=$SECONDS word=ok closing
    echo "--- $name"
    "check_$name" 2>&1 | tee "$logs/$name" || word=FAILED
    # pytest closes with a line of counts; other tools with a sentence
    closing="$(grep -aE '(passed|failed|skipped|error|Success|All checks|schedules).*' "$logs/$name" | tail -n 1 | tr -d '=')"
    printf '%-12s %-7s %5ds  %s\n' "$name" "$word" $((SECONDS - began)) "${2:-}$closing" >>"$logs/rows"
    [ "$word" = ok ]
}

in_background() { [[ " ${BACKGROUND:-} " = *" $1 "* ]]; }

run_background() {
    local failed=0 name limit=3000 # a test gets almost no processor time during the load tests
    renice -n 19 -p "$BASHPID" >/dev/null
    for name in "$@"; do
        if in_background "$name"; then run "$name" "(in the background) " || failed=1; fi
    done
    return "$failed"
}

set -m # a process group of its own, which the trap can end
run_background "$@" </dev/null >"$logs/background" 2>&1 &
background=$!
set +m

status=0
for name in "$@"; do
    in_background "$name" || run "$name" || status=1
done
wait "$background" || status=1
background=
cat "$logs/background"

echo
echo "=== summary ==="
cat "$logs/rows"
if [ -e "$logs/flaky" ]; then
    echo "flaky (failed in the parallel run, passed alone; see the first failure above):"
    cat "$logs/flaky"
fi
exit "$status"
