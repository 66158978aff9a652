#!/usr/bin/env bash
# package.sh [DIRECTORY]: build a Debian package with a Python environment of its own, and print its path.
#
# It fits the Debian or Ubuntu release on which it is built, because compiled libraries depend on the Python version.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
output=$(realpath "${1:-dist}")
home=/usr/lib/overswarm
python=/usr/bin/python3

die() { printf 'error: %s\n' "$*" >&2; exit 1; }
command -v dpkg-deb >/dev/null || die "dpkg-deb not found: build the package on Debian or Ubuntu"
PYTHON=$python bash deploy/packages.sh run compiler package >&2

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
version=$("$python" -B -c 'from swarm.release import VERSION; print(VERSION)')

printf '==> building overswarm %s\n' "$version" >&2
"$python" -m venv "$root$home"
pip=("$root$home/bin/python" -m pip --quiet --disable-pip-version-check)
"${pip[@]}" install --no-compile --require-hashes --requirement deploy/requirements-run.txt >&2
"${pip[@]}" install --no-compile --no-deps . >&2
compgen -G "$root$home/lib/*/site-packages/agent/fastpath/*.o" >/dev/null \
  || die "the programs of the fast path were not compiled: run deploy/build_programs.py to see why"
"${pip[@]}" uninstall --yes pip setuptools >&2

# The environment must work in its final place.
grep -rlI "$root" "$root$home" | xargs --no-run-if-empty sed -i "s#$root##g"
find "$root$home" -name __pycache__ -prune -exec rm -r {} +
find "$root$home" -name '*.so' -exec strip --strip-unneeded {} +
"$root$home/bin/python" -m compileall -q -j 0 -s "$root" "$root$home/lib"

install -d "$root/usr/bin" "$root/usr/share/bash-completion/completions" "$root/usr/share/zsh/vendor-completions" \
  "$root/usr/share/fish/vendor_completions.d" "$root/usr/share/doc/overswarm" "$root/usr/share/man/man1"
ln -s "$home/bin/swarm" "$root/usr/bin/swarm"
install -Dm644 -t "$root/lib/systemd/system" deploy/systemd/*
sed -i "s#/usr/local/bin/swarm#/usr/bin/swarm#" "$root/lib/systemd/system/swarm.service"
install -m644 README.md CHANGELOG.md LICENSE "$root/usr/share/doc/overswarm"
swarm=("$root$home/bin/python" -P -m swarmctl.cli.main)
"${swarm[@]}" completion bash > "$root/usr/share/bash-completion/completions/swarm"
"${swarm[@]}" completion zsh > "$root/usr/share/zsh/vendor-completions/_swarm"
"${swarm[@]}" completion fish > "$root/usr/share/fish/vendor_completions.d/swarm.fish"
"$root$home/bin/python" -P deploy/manual.py "$root/usr/share/man/man1"

mkdir "$root/DEBIAN"
install -m755 deploy/debian/{postinst,prerm,postrm} "$root/DEBIAN"
minor=$("$python" -c 'import sys; print(sys.version_info.minor)')
depends="python3 (>= 3.$minor), python3 (<< 3.$((minor + 1))), conmon, crun, iproute2, libbpf1, libnftables1, tini"
sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$(dpkg --print-architecture)/" -e "s/@DEPENDS@/$depends/" \
  -e "s/@SIZE@/$(du -sk "$root" | cut -f1)/" deploy/debian/control > "$root/DEBIAN/control"
mkdir -p "$output"
dpkg-deb --root-owner-group -Zzstd --build "$root" "$output" >&2
echo "$output/overswarm_${version}_$(dpkg --print-architecture).deb"
