#!/usr/bin/env bash
# fresh.sh COMMAND...: run a command in a bare Debian system, on a fresh clone of this checkout's HEAD.
#
# The system has python3, make, git and ca-certificates, and nothing else. If the project needs a package
# that it does not install, the command fails there. Namespaces, daemons and container engines work in it.
# debootstrap creates the system once; each run gets its own writable layer in memory, which is discarded.
#
# FRESH_CACHE  where the system and the downloads of apt and pip are kept (default /var/cache/overswarm/fresh)
# FRESH_RELEASE  the codename of the release, such as trixie (default: this machine's)
# FRESH_SHARE  a directory that the command sees as /mnt, for its input and output
set -euo pipefail

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

[ $# -gt 0 ] || die "usage: $0 COMMAND..., for example: $0 make test"
[ "$(id -u)" = 0 ] || die "run $0 as root: it mounts a file system and creates namespaces"
project=$(git -C "$(dirname "${BASH_SOURCE[0]}")" rev-parse --show-toplevel)
cache=${FRESH_CACHE:-/var/cache/overswarm/fresh}
# shellcheck source=/dev/null
. /etc/os-release
release=${FRESH_RELEASE:-$VERSION_CODENAME}
base=$cache/$release
downloads=$base.debs

# Copy the settings with which this machine reaches its package sources: mirrors, proxies and private CAs.
copy_sources() { # ROOT
  for path in /etc/apt/sources.list /etc/apt/sources.list.d /etc/apt/apt.conf.d /etc/pip.conf /etc/xdg/pip \
    /etc/ssl/certs /etc/hosts /etc/resolv.conf; do
    rm -rf "${1:?}$path"
    [ ! -e "$path" ] || { mkdir -p "$1${path%/*}"; cp -aL "$path" "$1$path"; }
  done
  find "$1/etc/apt" -path '*/sources.list*' -type f \
    -exec sed -i "s/\b$VERSION_CODENAME\b/$release/g" {} +
  # Debian's container images have these. They delete downloads, and make every apt command parse the package lists.
  rm -f "$1"/etc/apt/apt.conf.d/docker-{clean,gzip-indexes}
}

mkdir -p "$downloads" "$cache/pip"
exec 9> "$base.lock"
flock 9
if [ ! -e "$base.complete" ]; then
  bash "$project/deploy/packages.sh" fresh
  printf '==> creating a bare %s system in %s (once)\n' "$release" "$base"
  rm -rf --one-file-system "$base"
  mkdir -p "$base/etc/dpkg/dpkg.cfg.d"
  echo force-unsafe-io > "$base/etc/dpkg/dpkg.cfg.d/no-fsync"
  mirror=$(apt-get indextargets --format '$(SITE)' "Codename: $VERSION_CODENAME" | head -n 1)
  # In a mount namespace, so that an interrupted run leaves no mounts.
  unshare --mount debootstrap --variant=minbase --include=python3,make,git,ca-certificates \
    "$release" "$base" "$mirror" > "$base.log" 2>&1 || { tail -n 5 "$base.log" >&2; exit 1; }
  rm -f "$base"/var/cache/apt/archives/*.deb
  # With current package lists, "apt-get update" has little to do in each run.
  copy_sources "$base"
  chroot "$base" apt-get update >> "$base.log" 2>&1 || { tail -n 5 "$base.log" >&2; exit 1; }
  touch "$base.complete"
fi
exec 9>&-

run=$(mktemp -d "$cache/run.XXXXXX")
child=
cleanup() {
  [ -z "$child" ] || kill -KILL "$child" 2>/dev/null || true
  umount --recursive --lazy "$run"
  rmdir "$run"
}
trap cleanup EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
mount -t tmpfs -o size=75% fresh "$run"
mkdir "$run/changes" "$run/work" "$run/root"
mount -t overlay -o "lowerdir=$base,upperdir=$run/changes,workdir=$run/work" fresh "$run/root"
root=$run/root

# Packages come from where this machine gets them; nothing else of this machine is visible.
copy_sources "$root"
share() { mkdir -p "$root$2"; mount --bind "$1" "$root$2"; }
for path in ${PIP_FIND_LINKS:-}; do [ ! -d "$path" ] || share "$path" "$path"; done
[ -z "${FRESH_SHARE:-}" ] || share "$FRESH_SHARE" /mnt
share "$cache/pip" /root/.cache/pip
# apt locks its directory, so runs cannot share one.
archives=$root/var/cache/apt/archives
copy_packages() { flock "$base.lock" find "$1" -maxdepth 1 -name '*.deb' -exec cp --preserve=timestamps --update -t "$2" {} +; }
copy_packages "$downloads" "$archives"
git clone --quiet --dissociate "$project" "$root/root/project"  # objects that it borrows would be out of reach

environment=(HOME=/root LANG=C.UTF-8 "TERM=${TERM:-dumb}" PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin)
environment+=(PIP_COMPILE=false)  # a run imports few of the modules that it installs
while IFS= read -r variable; do environment+=("$variable"); done < <(env | grep -E '^(CI|(PIP|SSL_CERT|OVERSWARM)_[A-Z_]+)=' || true)

unshare --mount --pid --fork --kill-child bash -euc '
  root=$1; shift
  mount --make-rprivate /
  mount -t proc proc "$root/proc"
  mount --rbind /sys "$root/sys"
  mount --rbind /dev "$root/dev"
  # Engines keep their layers here; an overlay on an overlay does not work.
  for path in run tmp var/lib/docker; do mkdir -p "$root/$path"; mount -t tmpfs fresh "$root/$path"; done
  mkdir "$root/old"
  cd "$root"
  pivot_root . old
  umount --lazy /old
  rmdir /old
  cd /root/project
  exec env -i "$@"' fresh "$root" "${environment[@]}" "$@" &
child=$!
status=0
wait "$child" || status=$?
child=
copy_packages "$archives" "$downloads"
exit "$status"
