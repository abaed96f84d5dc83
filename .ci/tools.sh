# shellcheck shell=bash
# Functions that install pinned tools into the folder `tools`. A script sets `tools`, `subject` (its name in messages) and
# `is_offline`, and then sources this file.
mkdir -p "$tools"
export PATH=$tools/node/bin:$PATH

# Installs packages from conda-forge into the empty folder $1 below `tools`.
install_from_conda() {
    rm -rf "${tools:?}/$1"
    HOME=$tools/user micromamba create --yes --root-prefix "$tools/mamba" --prefix "$tools/$1" \
        --channel conda-forge "${@:2}"
    rm -rf "$tools/mamba"
}

install_uv() {
    python3 -m venv --clear "$tools/uv"
    "$tools/uv/bin/pip" install --no-cache-dir --disable-pip-version-check uv==0.13.15
}

has_node() {
    command -v npm > /dev/null &&
        node --eval 'process.exit(parseInt(process.versions.node) >= 20 ? 0 : 1)' 2> /dev/null
}

# Installs the packages of $1/package-lock.json, and Node.js if it is missing. Passes further arguments to npm.
install_from_npm() {
    if ! has_node; then
        install_from_conda node nodejs=22
        hash -r
    fi
    npm ci --prefix "$1" --cache "$tools/npm" --ignore-scripts --no-audit --no-fund --no-update-notifier "${@:2}"
    rm -rf "$tools/npm"
}

# provide GROUP LOCK_FILE COMMAND...
# Calls `install_GROUP`, unless the group was installed from this lock file and the command succeeds. Exits if the
# installation fails. Sets `installed` to false if `is_offline` prevents it.
provide() {
    local group=$1 checksum stamp=$tools/$1.checksum log=$tools/$1.log
    checksum=$(cksum < "$2")
    installed=true
    if [ "$(cat "$stamp" 2> /dev/null)" = "$checksum" ] && "${@:3}" 2> /dev/null; then
        return
    fi
    if $is_offline; then
        echo "SKIPPED $subject with $group: the packages are not installed"
        installed=false
        return
    fi
    rm -f "$stamp"
    # With job control, the installation has its own process group, which a signal to the script also ends.
    trap 'for job in $(jobs -p); do kill -- "-$job"; done; wait; exit 143' INT TERM
    set -m
    # In a condition, the shell would ignore `set -e` in the function. A background job keeps it.
    "install_$group" < /dev/null > "$log" 2>&1 &
    set +m
    if ! wait $!; then
        tail -n 20 "$log"
        echo "FAILED $subject: the packages for $group cannot be installed (--offline skips their checks)"
        exit 1
    fi
    hash -r
    echo "$checksum" > "$stamp"
}
