#!/bin/sh
# Checks the system packages that the README names for one purpose: `sh deploy/system-packages.sh [setup|test-all]`.
# As root on Debian or Ubuntu it installs the missing ones. Otherwise it names them.
set -eu
purpose=${1:-setup}
missing=""

has_program() { command -v "$1" >/dev/null 2>&1; }
python_runs() { "${PYTHON:-python3}" -c "import os, sys, sysconfig; $1" 2>/dev/null; }
need() { missing="$missing $1"; }

case $purpose in
setup | pip)  # miniupnpc has no wheel
    # Each Python has its own packages, such as python3.14-venv.
    python=$(python_runs 'print("python%d.%d" % sys.version_info[:2])' || echo python3)
    python_runs 'import ensurepip' || need "$python-venv"
    has_program cc || need gcc
    has_program make || need make
    python_runs 'assert os.path.exists(sysconfig.get_path("include") + "/Python.h")' || need "$python-dev"
    ;;
test-all)  # for the pretend GPU, and for the tests behind real NATs, which only root can run
    [ "$(id -u)" = 0 ] || exit 0
    has_program g++ || need g++
    has_program ip || need iproute2
    has_program nft || need nftables
    has_program conntrack || need conntrack
    ;;
*)
    echo "Unknown purpose '$purpose'; choose setup or test-all" >&2
    exit 2
    ;;
esac

[ -n "$missing" ] || exit 0
if [ "$(id -u)" = 0 ] && has_program apt-get; then
    echo "Installing system packages:$missing"
    apt-get update -q
    DEBIAN_FRONTEND=noninteractive apt-get install -q -y $missing
elif [ "$purpose" = test-all ]; then
    echo "Some system tests are skipped, because they need:$missing"
else
    echo "Please install first:$missing   (Debian, Ubuntu: sudo apt-get install$missing)" >&2
    exit 1
fi
