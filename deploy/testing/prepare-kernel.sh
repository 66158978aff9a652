#!/usr/bin/env bash
# Prepares Debian's stock kernel for the tests that run in an emulated machine (amd64), and prints its directory.
# The kernel is unpacked into a cache outside the checkout; it is never installed. Does nothing twice.
# OVERSWARM_KERNEL names another Debian release to take it from: bullseye has 5.10, the oldest that we support.
set -euo pipefail
cache=${OVERSWARM_KERNEL_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/kernel}${OVERSWARM_KERNEL:+-$OVERSWARM_KERNEL}

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

[ "$(uname -m)" = x86_64 ] || die "the kernel tests emulate an x86_64 machine, and this one is $(uname -m)"
bash "$(dirname "${BASH_SOURCE[0]}")/../packages.sh" kernel >&2
mkdir -p "$(dirname "$cache")"
exec 9> "$cache.lock"
flock 9
if [ ! -e "$cache/ready" ]; then
  rm -rf "$cache"
  mkdir -p "$cache/package/lists/partial" "$cache/root"
  apt=(-o APT::Sandbox::User=root)
  if [ -n "${OVERSWARM_KERNEL:-}" ]; then  # with package lists of its own, so that the host's stay as they are
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    echo "deb [signed-by=$keyring] http://deb.debian.org/debian $OVERSWARM_KERNEL main" > "$cache/package/sources.list"
    apt+=(-o "Dir::Etc::sourcelist=$cache/package/sources.list" -o Dir::Etc::sourceparts=-
      -o "Dir::State::lists=$cache/package/lists" -o "Dir::Cache=$cache/package")
  fi
  [ "$(id -u)" != 0 ] || apt-get "${apt[@]}" update -qq >&2
  package=$(apt-cache "${apt[@]}" depends linux-image-amd64 | awk '/Depends: linux-image-/ {print $2; exit}')
  [ -n "$package" ] || die "apt does not know linux-image-amd64"
  printf '==> unpacking %s into %s\n' "$package" "$cache" >&2
  (cd "$cache/package" && apt-get "${apt[@]}" download -qq "$package" >&2)
  dpkg -x "$cache"/package/*.deb "$cache/root"
  rm -rf "$cache/package"
  version=${package#linux-image-}
  [ -e "$cache/root/lib" ] || ln -s usr/lib "$cache/root/lib"
  find "$cache/root" -name '*.ko.xz' -exec unxz {} +  # The initramfs cannot decompress them.
  PATH=$PATH:/sbin:/usr/sbin depmod -b "$cache/root" "$version"
  echo "$version" > "$cache/ready"
fi
echo "$cache"
