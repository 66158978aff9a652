#!/usr/bin/env bash
# prepare-machines.sh amd64|arm64: create the image of a virtual machine, and print its directory.
#
# The directory has a "kernel", an "initrd" and a "disk" with Debian 13 and Docker. The packages
# that Overswarm recommends are in a repository on that disk, so a machine needs no Internet access.
# Needs root and an x86-64 host. For arm64, the host must run Linux 6.7 or newer.
set -euo pipefail
umask 022

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

arch=${1:-}
[[ $arch =~ ^(amd64|arm64)$ ]] || die "usage: $0 amd64|arm64"
[ "$(id -u)" = 0 ] || die "run $0 as root"
installed='systemd systemd-sysv systemd-resolved linux-sysctl-defaults udev kmod dbus apparmor
  openssh-server sudo python3 python3-apt iproute2 procps curl busybox-static ufw
  docker.io docker-cli'
available='conmon crun nftables'
checksum=$(sha256sum < "${BASH_SOURCE[0]}" | cut -c -12)
image=${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/machine-$arch-$checksum
root=$image/root

# Run a command in a user namespace that maps all users to themselves. There, neither the
# registration of the arm64 emulator nor the scripts of a package can change this host's kernel.
isolated() {
  local child
  mkfifo "$image/unshared" "$image/mapped"
  unshare --user sh -ec 'echo > "$0/unshared"; read -r _ < "$0/mapped"; exec "$@"' "$image" \
    unshare --mount --pid --kill-child --mount-proc sh -ec '
      if [ "$0" = arm64 ]; then
        mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
        cat /usr/lib/binfmt.d/qemu-aarch64.conf > /proc/sys/fs/binfmt_misc/register
      fi
      "$@"' "$arch" "$@" &
  child=$!
  read -r -t 60 <> "$image/unshared" || die "cannot create a user namespace"
  echo '0 0 65536' | tee "/proc/$child/uid_map" > "/proc/$child/gid_map"
  echo > "$image/mapped"
  wait "$child"
  rm "$image/unshared" "$image/mapped"
}

install_packages() {
  local download='APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install --yes --download-only'
  mkdir "$image/kernel-packages" "$image/repository"
  # The default CPU model has pointer authentication, which is very slow to emulate.
  QEMU_CPU=cortex-a72 isolated mmdebstrap --mode=root --variant=apt --skip=check/qemu \
    --architectures="$arch" --include="$(xargs <<< "$installed")" \
    --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/locale/*' \
    --customize-hook="$download -o Dir::Cache::Archives='$image/repository' $available" \
    --customize-hook="$download -o Dir::Cache::Archives='$image/kernel-packages' linux-image-$arch" \
    trixie "$root" http://deb.debian.org/debian
  rm "$root"/etc/dpkg/dpkg.cfg.d/99mmdebstrap
}

add_repository() {
  mv "$image/repository" "$root/opt/repository"
  (cd "$root/opt/repository" && dpkg-scanpackages . > Packages)
}

# The kernel is only unpacked, because its scripts would take minutes under emulation.
add_kernel() {
  local unpacked=$image/kernel-packages/files initrd=$image/kernel-packages/initrd version module
  dpkg-deb --extract "$image"/kernel-packages/linux-image-[0-9]*.deb "$unpacked"
  version=$(ls "$unpacked/usr/lib/modules")
  cp "$unpacked/boot/vmlinuz-$version" "$image/kernel"
  cp "$unpacked/boot/config-$version" "$root/boot"
  cp -al "$unpacked/usr/lib/modules" "$root/usr/lib"
  depmod --basedir "$root" "$version"

  mkdir -p "$initrd"/{dev,root}
  cp "$root/usr/bin/busybox" "$initrd"
  echo '#!/busybox sh' | install /dev/stdin "$initrd/init"
  modprobe --dirname "$root" --set-version "$version" --show-depends \
    --all virtio_pci virtio_blk crc32c_generic ext4 \
    | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' \
    | while read -r module; do
      xz --decompress --stdout "$module" > "$initrd/$(basename "$module" .xz)"
      echo "/busybox insmod /$(basename "$module" .xz)" >> "$initrd/init"
    done
  cat >> "$initrd/init" <<'END'
/busybox mount -t devtmpfs none /dev
/busybox mount -t ext4 /dev/vda /root
exec /busybox switch_root /root /sbin/init
END
  (cd "$initrd" && find . | busybox cpio -o -H newc) > "$image/initrd"
  rm -r "$image/kernel-packages"
}

# A machine gets its name and address from the kernel's command line.
configure() {
  rm -f "$root/etc/hostname" "$root/var/lib/dbus/machine-id"
  : > "$root/etc/machine-id"
  echo '127.0.0.1 localhost' > "$root/etc/hosts"
  ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
  ssh-keygen -q -t ed25519 -N '' -C tests -f "$image/key"
  install -Dm600 "$image/key.pub" "$root/root/.ssh/authorized_keys"
  cp "$root/etc/ssh/ssh_host_ed25519_key.pub" "$image/host_key.pub"
  systemctl --root "$root" enable systemd-networkd.service systemd-network-generator.service
  systemctl --root "$root" mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer \
    fstrim.timer getty.target
  # Every boot would compile these, and they are for programs that are not installed.
  find "$root/etc/apparmor.d" -maxdepth 1 -type f ! -name crun ! -name runc -delete
}

mkdir -p "${image%/*}"
exec 9> "$image.lock"
flock 9
if [ ! -e "$image/complete" ]; then
  printf '==> creating a virtual machine in %s (once)\n' "$image" >&2
  rm -rf --one-file-system "$image"
  mkdir "$image"
  {
    install_packages
    add_repository
    add_kernel
    configure
    mkfs.ext4 -q -E lazy_itable_init=0 -d "$root" "$image/disk" 4G
  } >&2
  rm -rf --one-file-system "$root"
  touch "$image/complete"
fi
echo "$image"
