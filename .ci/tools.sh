# shellcheck shell=bash
# Functions of all check scripts. They install pinned tools into target/tools; several scripts can do so at the same time.
root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
tools=$root/target/tools
mkdir -p "$tools"
export PATH=$tools/uv/bin:$PATH
# All environments link their packages from this cache, so each one is downloaded once.
export UV_CACHE_DIR=$tools/cache/uv
export npm_config_cache=$tools/cache/npm npm_config_update_notifier=false
# Python compiles each module once, and only if a test imports it.
export PYTHONPYCACHEPREFIX=$tools/cache/python PYTHONPATH=$root/tests/harness
unset PYTHONDONTWRITEBYTECODE
# The tests run in parallel. Idle threads of numeric libraries would spin.
export OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1

# cannot_run NAME REASON
# Ends the script with a failure, unless tests/allowed-skips.txt names the check.
cannot_run() {
    if ! grep -qxF "$1" <(sed 's/: .*//' "$root/tests/allowed-skips.txt"); then
        echo "FAILED  $2; tests/allowed-skips.txt does not name $1"
        exit 1
    fi
    echo "SKIPPED $1: $2"
}

# run_pytest ENVIRONMENT [ARGUMENTS]
# Runs the files in parallel. The tests of one file share their servers, and keep their order.
run_pytest() {
    "$1/bin/python" -m pytest --disable-plugin-autoload -p xdist -p suite_plugin -p no:cacheprovider \
        --numprocesses auto --maxprocesses 4 --dist loadfile --quiet "${@:2}"
}

# provide FOLDER VERSIONS COMMAND...
# Runs the command that creates the folder, unless the folder contains these versions. Fails if the command does.
provide() (
    stamp=$1/.versions
    log=$tools/$(tr / - <<< "${1#"$root"/}").log
    exec 9>> "$log"
    flock 9
    if [ "$(cat "$stamp" 2> /dev/null)" = "$2" ]; then
        return
    fi
    rm -rf "$1"
    if ! "${@:3}" < /dev/null > "$log" 2>&1; then
        tail -n 20 "$log"
        echo "FAILED  $1 cannot be installed"
        exit 1
    fi
    echo "$2" > "$stamp"
)

# provide_debian PACKAGE...
provide_debian() {
    if ! dpkg --status "$@" &> /dev/null; then
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends "$@" > /dev/null
    fi
}

# provide_conda NAME PACKAGE...
# Installs packages from conda-forge into $tools/NAME.
provide_conda() {
    provide "$tools/$1" "${*:2}" flock "$tools/conda.lock" env HOME="$tools/user" micromamba create --yes --no-pyc \
        --root-prefix "$tools/cache/conda" --prefix "$tools/$1" --channel conda-forge "${@:2}"
}

# provide_python NAME REQUIREMENTS_FILE
# Creates the virtual environment $tools/NAME.
provide_python() {
    local uv=uv==0.14.1 python=python3
    provide "$tools/uv" "$uv" python3 -m pip install --no-cache-dir --target "$tools/uv" "$uv"
    # Distributions compile Python with profile-guided optimization, unlike pyenv.
    if /usr/bin/python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2> /dev/null; then
        python=/usr/bin/python3
    fi
    provide "$tools/$1" "$("$python" -VV; cat "$2")" create_environment "$tools/$1" "$python" --requirements "$2"
}

# create_environment FOLDER INTERPRETER ARGUMENTS_OF_PIP_INSTALL...
create_environment() {
    uv venv --quiet --no-project --python "$2" "$1" && uv pip install --quiet --python "$1" "${@:3}"
}

# provide_npm FOLDER [ARGUMENTS]
# Installs the packages of FOLDER/package-lock.json, and Node.js if it is missing.
provide_npm() {
    if ! { hash npm && node --eval 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)'; } 2> /dev/null; then
        provide_conda node nodejs=26
        PATH=$tools/node/bin:$PATH
    fi
    provide "$1/node_modules" "$(cksum < "$1/package-lock.json")" \
        npm ci --prefix "$1" --ignore-scripts --no-audit --no-fund "${@:2}"
}
