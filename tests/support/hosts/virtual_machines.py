"""Emulated machines with their own kernel, udev and AppArmor, on the network of a lab.

Each has one CPU, 1 GiB of memory and no swap. A power cut loses whatever its kernel has not written
to the disk. ``deploy/testing/prepare-machines.sh`` creates the images.
"""

from __future__ import annotations

import shlex
import subprocess
from contextlib import suppress
from pathlib import Path

from support.hosts.base import BootableHost
from swarmctl.lab.hosts import port_name
from swarmctl.lab.state import BRIDGE, GATEWAY, SUBNET, Host, LabState

# These CPUs have AES instructions, but not AVX or pointer authentication, which emulate slowly.
_EMULATORS = {
    "amd64": ("qemu-system-x86_64", "-machine", "q35", "-cpu", "Westmere"),
    "arm64": ("qemu-system-aarch64", "-machine", "virt", "-cpu", "cortex-a72"),
}
_CONSOLES = {"amd64": "ttyS0", "arm64": "ttyAMA0"}
_FOR_EMULATION = (
    # Hardening, self-tests and rebuilding caches only cost time here.
    *("quiet", "mitigations=off", "init_on_alloc=0", "hardened_usercopy=off", "cryptomgr.notests"),
    *("systemd.condition_needs_update=no", "systemd.ssh_auto=no"),
    # A slow machine must not be mistaken for a broken one.
    *("nowatchdog", "no_timer_check", "tsc=reliable", "systemd.service_watchdogs=no"),
    # QEMU translates a program again whenever it is loaded at another address.
    "norandmaps",
)
_UNUSED_SERVICES = ("modprobe@drm", "modprobe@efi_pstore", "modprobe@fuse", "systemd-logind")


class VirtualMachine(BootableHost):
    """A host under QEMU, which runs commands over SSH."""

    patience = 1200
    poll_interval = 5

    def __init__(self, lab: LabState, entry: Host, image: Path, disk: Path) -> None:
        super().__init__(lab, entry, image, disk)
        self.port = port_name(self.name)
        _, self._architecture, _ = image.name.split("-")
        self._on_gateway = ["nsenter", f"--net={self.gateway}"]
        self._ssh = [*self._on_gateway, "ssh", "-F", str(disk / "ssh_config")]
        disk.mkdir()
        subprocess.run(["cp", "--sparse=always", image / "disk", disk], check=True)
        self._configure_ssh()
        links = f"tuntap add {self.port} mode tap\nlink set {self.port} master {BRIDGE} up\n"
        subprocess.run([*self._on_gateway, "ip", "-batch", "-"], input=links.encode(), check=True)

    def _configure_ssh(self) -> None:
        host_key = (self._image / "host_key.pub").read_text()
        (self._disk / "known_hosts").write_text(f"{self.address} {host_key}")
        (self._disk / "ssh_config").write_text(f"""
            User root
            IdentityFile {self._image}/key
            UserKnownHostsFile {self._disk}/known_hosts
            BatchMode yes
            LogLevel ERROR
            ConnectTimeout 120
            ServerAliveInterval {self.patience // 3}
            ControlMaster auto
            ControlPath {self._disk}/ssh
            ControlPersist {self.patience}
        """)

    def power_on(self) -> None:
        if self._process is not None:
            return
        kernel_arguments = [
            f"console={_CONSOLES[self._architecture]}",
            f"ip={self.address}::{SUBNET[GATEWAY]}:{SUBNET.netmask}::eth0:none",
            "net.ifnames=0",
            f"systemd.hostname={self.name}",
            f"systemd.default_timeout_start_sec={self.patience}",
            *_FOR_EMULATION,
            *(f"systemd.mask={service}.service" for service in _UNUSED_SERVICES),
        ]
        mac = f"02:00:00:00:00:{self._entry.number:02x}"
        command = [
            *self._on_gateway, "setpriv", "--pdeathsig=KILL", *_EMULATORS[self._architecture],
            "-accel", "tcg", "-smp", "1", "-m", "1024",
            "-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio",
            "-kernel", self._image / "kernel", "-initrd", self._image / "initrd",
            "-append", " ".join(kernel_arguments),
            "-drive", f"file={self._disk}/disk,format=raw,if=virtio,cache=unsafe",
            "-netdev", f"tap,id=net,ifname={self.port},script=no,downscript=no",
            "-device", f"virtio-net-pci,netdev=net,mac={mac},romfile=",
            "-device", "virtio-rng-pci",
        ]  # fmt: skip
        self._launch(command)
        # With one daemon's share of a busy CPU, a whole machine would hardly make progress.
        with suppress(OSError):  # not every kernel has this file
            Path(f"/proc/{self._process.pid}/autogroup").write_text("-8")

    def cut_power(self) -> None:
        if self._process is None:
            return
        self._process.kill()
        self._process.wait()
        self._process = None
        # The shared SSH connection would not notice.
        subprocess.run([*self._ssh, "-O", "exit", self.address], capture_output=True, check=False)

    def _accepts_commands(self) -> bool:
        return self.attempt("true").returncode == 0

    def _command_on_host(self, command: list[str]) -> list[str]:
        return [*self._ssh, self.address, shlex.join(command)]
