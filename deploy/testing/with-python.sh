#!/usr/bin/env bash
# with-python.sh VERSION COMMAND...: run a command in a fresh clone of this checkout's HEAD, with PYTHON set to conda-forge's build of
# that version. deploy/programs.txt lists the versions, and "newest" stands for its last one.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

[ $# -gt 1 ] || die "usage: $0 VERSION COMMAND..., for example: $0 newest make test"
versions=$(grep -oP '^python-\K3\.\d+' deploy/programs.txt)
version=$1
[ "$version" != newest ] || version=$(tail -n 1 <<< "$versions")
grep -qxFe "$version" <<< "$versions" || die "there is no Python '$version'; choose from: ${versions//$'\n'/ }"
programs=$(bash deploy/prepare-programs.sh "python-$version")
export PYTHON=$programs/python3

# Not in /tmp, which the tests' hosts and containers replace with their own.
mkdir -p build
clone=$(mktemp -d "$PWD/build/python-$version.XXXX")
trap 'rm -rf "$clone"' EXIT
chmod 755 "$clone"
git clone --quiet . "$clone"
cd "$clone"
printf '==> %s\n' "$("$PYTHON" -V)"
PIP_COMPILE=false "${@:2}"
