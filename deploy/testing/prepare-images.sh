#!/usr/bin/env bash
# Builds the layers for the images of deploy/examples/shop from the distribution's packages and the
# pinned Traefik, and prints their directory, which is cached outside the checkout:
#
#   base.tar                                 busybox and the libraries that the images share
#   postgres.tar, python.tar, traefik.tar    each goes on top of base.tar
#   SHA256SUMS                               the digests of the layers
#   docker-registry                          the program that serves them
#
# The packages are unpacked, not installed, so this machine gains no database or registry service.
# Every host of every lab unpacks the layers, so they are minimal and not compressed.
set -euo pipefail
umask 022
deploy=$(dirname "${BASH_SOURCE[0]}")/..
packages=(postgresql python3-psycopg2 gunicorn busybox-static util-linux docker-registry)
unused='^(libllvm|libz3|perl|libperl|locales|libc-l10n|debconf|dpkg|coreutils|passwd|usrmerge)'

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

unpack_packages() {
  local names archive
  mkdir -p "$work/lists/partial" "$all"/usr/{bin,sbin,lib,lib64}
  ln -s usr/{bin,sbin,lib,lib64} "$all"
  local apt=(apt-get -qq -o "Dir::Cache=$work" -o Dir::Cache::pkgcache=pkgcache.bin
    -o "Dir::State::Lists=$work/lists" -o Dir::State::Status=/dev/null
    -o Acquire::Languages=none -o Acquire::Retries=3 -o APT::Sandbox::User=root)
  "${apt[@]}" update
  names=$("${apt[@]}" install --simulate --no-install-recommends "${packages[@]}" |
    awk '$1 == "Inst" { print $2 }' | grep -Ev "$unused")
  # shellcheck disable=SC2086
  (cd "$work" && "${apt[@]}" download $names)
  for archive in "$work"/*.deb; do
    dpkg-deb --fsys-tarfile "$archive" | tar --extract --keep-directory-symlink --directory "$all"
  done
}

# add LAYER PATH...: copy files to a layer, with the libraries that they need and the base lacks.
add() {
  local layer=$work/$1 program library
  shift
  mkdir -p "$layer"
  cp --archive --link --parents "$@" "$layer"
  find "$@" -type f ! -name busybox \( -name '*.so*' -o -path '*/bin/*' \) | while read -r program; do
    chroot . /lib64/ld-linux-x86-64.so.2 --list "/$program" 2> /dev/null || true  # a script
  done | awk '$2 == "=>" { sub("^(/usr)?", "usr", $3); print $3 }' | sort -u |
    while read -r library; do
      [ -e "$work/base/$library" ] || cp --dereference --parents "$library" "$layer"
    done
}

build_base() {
  add base bin sbin lib lib64 usr/lib64 usr/lib/*/ld-linux* usr/lib/*/libpq.so* usr/bin/busybox
  mkdir -p "$work"/base/{etc,run,var,usr/sbin}
  mkdir -m 1777 "$work/base/tmp"
  ln -s ../run "$work/base/var/run"
  chroot "$work/base" /usr/bin/busybox sh -c \
    'for name in $(/bin/busybox --list); do [ -e /bin/$name ] || /bin/busybox ln -s busybox /bin/$name; done'
  printf '%s::/:/bin/sh\n' root:x:0:0 postgres:x:70:70 nobody:x:65534:65534 > "$work/base/etc/passwd"
  printf '%s:\n' root:x:0 postgres:x:70 nobody:x:65534 > "$work/base/etc/group"
}

build_postgres() {
  local programs=(usr/lib/postgresql/*/bin/{postgres,initdb,psql,pgbench,pg_{ctl,dump,restore,isready}})
  rm -rf usr/share/postgresql/*/man
  add postgres "${programs[@]}" usr/lib/postgresql/*/lib/{plpgsql,dict_snowball}.so \
    usr/share/postgresql usr/share/zoneinfo/{UTC,Etc} usr/bin/setpriv
  ln -s "${programs[@]/#//}" "$work/postgres/usr/bin"
  install -d -o 70 -g 70 "$work"/postgres/{run/postgresql,var/lib/postgresql/data}
}

build_python() {
  rm -rf usr/lib/python3.*/{test,pydoc_data,lib2to3,unittest,distutils,sitecustomize.py} \
    usr/lib/python3.*/lib-dynload/_{dbm,sqlite3,curses,test,codecs_}* usr/lib/python3/*/setuptools*
  add python usr/bin/{python3,python3.*,gunicorn} usr/lib/python3*
  # Only the modules in use are compiled.
  cp --archive --link "$work/base" "$work/merged"
  cp --archive --link "$work/python/usr" "$work/merged"
  chroot "$work/merged" env -i /usr/bin/python3 -c \
    'import json, psycopg2, wsgiref.types, gunicorn.app.wsgiapp, gunicorn.glogging, gunicorn.workers.gthread'
  (cd "$work/merged" && find usr -name __pycache__ -exec cp -a --parents -t "$work/python" {} +)
}

[ "$(id -u)" = 0 ] || die "building the images needs root"
key=$({ cat "${BASH_SOURCE[0]}" /etc/os-release; grep '^traefik ' "$deploy/programs.txt"; } | sha256sum)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/images-${key:0:12}
mkdir -p "${cache%/*}"
exec 9> "$cache.lock"
flock 9
if [ ! -d "$cache" ]; then
  bash "$deploy/packages.sh" images
  traefik=$(bash "$deploy/prepare-programs.sh" traefik)/traefik
  printf '==> building the images of the example stack in %s\n' "$cache"
  work=$(mktemp -d -p "${cache%/*}")
  trap 'rm -rf "$work"' EXIT
  all=$work/all
  unpack_packages
  cd "$all"
  build_base
  build_postgres
  build_python
  mkdir -p "$work/traefik/usr/bin" "$work/result"
  strip -o "$work/traefik/usr/bin/traefik" "$traefik"
  cd "$work/result"
  for layer in base postgres python traefik; do
    tar --create --numeric-owner --hard-dereference --file $layer.tar --directory "$work/$layer" .
  done
  sha256sum -- *.tar > SHA256SUMS
  mv "$all/usr/bin/docker-registry" .
  mv "$work/result" "$cache"
fi >&2
echo "$cache"
