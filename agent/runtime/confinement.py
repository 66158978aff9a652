"""Restricts a container's capabilities, devices, system calls, and view of the kernel."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Any, Final

CAPABILITIES: Final = [
    f"CAP_{name}"
    for name in (
        "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD",
        "NET_BIND_SERVICE", "NET_RAW", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
    )
]  # fmt: skip
"""The capabilities that Docker grants a container by default."""

_CAP_SYS_RESOURCE: Final = 24

DEVICES: Final = [{"allow": False, "access": "rwm"}]
"""The cgroup rule that denies a container access to all devices.

The runtime adds exceptions for standard devices such as ``/dev/null``. Without any rule, it would
allow every device.
"""

_MASKED_PATHS: Final = [
    "/proc/acpi", "/proc/asound", "/proc/interrupts", "/proc/kcore", "/proc/keys",
    "/proc/latency_stats", "/proc/sched_debug", "/proc/scsi", "/proc/timer_list",
    "/proc/timer_stats", "/sys/devices/virtual/powercap", "/sys/firmware",
]  # fmt: skip
READONLY_PATHS: Final = [
    "/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger",
]  # fmt: skip

_ALLOWED_CALLS: Final = {
    "files": """
        access cachestat chdir chmod chown close close_range copy_file_range creat dup dup2 dup3
        faccessat faccessat2 fadvise64 fallocate fanotify_mark fchdir fchmod fchmodat fchmodat2
        fchown fchownat fcntl fdatasync fgetxattr flistxattr flock fremovexattr fsetxattr fstat
        fstatfs fsync ftruncate futimesat getcwd getdents getdents64 getxattr inotify_add_watch
        inotify_init inotify_init1 inotify_rm_watch ioctl lchown lgetxattr link linkat listxattr
        llistxattr lremovexattr lseek lsetxattr lstat mkdir mkdirat mknod mknodat name_to_handle_at
        newfstatat open openat openat2 readlink readlinkat removexattr rename renameat renameat2
        rmdir setxattr stat statfs statx symlink symlinkat sync sync_file_range syncfs truncate
        umask unlink unlinkat utime utimensat utimes
    """,
    "input and output": """
        epoll_create epoll_create1 epoll_ctl epoll_pwait epoll_pwait2 epoll_wait eventfd eventfd2
        io_cancel io_destroy io_getevents io_pgetevents io_setup io_submit pipe pipe2 poll ppoll
        pread64 preadv preadv2 pselect6 pwrite64 pwritev pwritev2 read readahead readv select
        sendfile signalfd signalfd4 splice tee timerfd_create timerfd_gettime timerfd_settime
        vmsplice write writev
    """,
    "sockets": """
        accept accept4 bind connect getpeername getsockname getsockopt listen recvfrom recvmmsg
        recvmsg sendmmsg sendmsg sendto setsockopt shutdown socketpair
    """,
    "memory": """
        brk madvise map_shadow_stack membarrier memfd_create memfd_secret mincore mlock mlock2
        mlockall mmap mprotect mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedsend
        mq_unlink mremap mseal msgctl msgget msgrcv msgsnd msync munlock munlockall munmap
        pkey_alloc pkey_free pkey_mprotect remap_file_pages semctl semget semop semtimedop shmat
        shmctl shmdt shmget
    """,
    "processes, threads and signals": """
        arch_prctl execve execveat exit exit_group fork futex futex_requeue futex_wait futex_waitv
        futex_wake get_robust_list getcpu getpgid getpgrp getpid getppid getpriority getrlimit
        getrusage getsid gettid ioprio_get ioprio_set kill modify_ldt pause pidfd_open
        pidfd_send_signal prctl prlimit64 process_mrelease process_vm_readv process_vm_writev ptrace
        restart_syscall rseq rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn
        rt_sigsuspend rt_sigtimedwait rt_tgsigqueueinfo sched_get_priority_max
        sched_get_priority_min sched_getaffinity sched_getattr sched_getparam sched_getscheduler
        sched_rr_get_interval sched_setaffinity sched_setattr sched_setparam sched_setscheduler
        sched_yield set_robust_list set_tid_address setpgid setpriority setrlimit setsid sigaltstack
        tgkill tkill vfork wait4 waitid
    """,
    "users and rights": """
        capget capset chroot getegid geteuid getgid getgroups getresgid getresuid getuid
        landlock_add_rule landlock_create_ruleset landlock_restrict_self seccomp setfsgid setfsuid
        setgid setgroups setregid setresgid setresuid setreuid setuid
    """,
    "time and the system": """
        adjtimex alarm clock_adjtime clock_getres clock_gettime clock_nanosleep getitimer getrandom
        gettimeofday nanosleep setitimer sysinfo time timer_create timer_delete timer_getoverrun
        timer_gettime timer_settime times uname
    """,
}
"""The system calls that containers may use, grouped by purpose.

They match Docker's default profile with its default capabilities, on x86_64 and aarch64. Names that
an architecture lacks are ignored. As in Docker 25 and later, io_uring is excluded.
"""

_FORBIDDEN_CALLS: Final = """
    acct add_key bpf clock_settime delete_module fanotify_init finit_module fsconfig fsmount fsopen
    fspick init_module ioperm iopl kcmp kexec_file_load kexec_load keyctl mount mount_setattr
    move_mount open_by_handle_at open_tree perf_event_open pidfd_getfd pivot_root quotactl
    quotactl_fd reboot request_key setdomainname sethostname setns settimeofday swapoff swapon
    syslog umount umount2 unshare userfaultfd vhangup
"""
"""System calls that fail with EPERM in a container.

Unlisted calls fail with ENOSYS instead, so that programs fall back to older ones.
"""

_PROBED_CALLS: Final = """
    clone3 file_getattr file_setattr getxattrat io_uring_enter io_uring_register io_uring_setup
    listmount listxattrat lsm_get_self_attr lsm_list_modules lsm_set_self_attr open_tree_attr
    removexattrat setxattrat statmount
"""
"""Recent system calls that are not allowed, but that programs try before an older one.

They need a rule for ENOSYS, because crun before 0.19, as in Ubuntu 22.04, answers all unlisted
calls with EPERM. The C library then cannot start threads. clone3 is not allowed because its flags
are in memory, where a filter cannot see them.
"""

_NAMESPACE_FLAGS: Final = 0x7E02_0000
_AF_ALG = 38
_AF_VSOCK = 40
_AF_MAX = 46
_SOCKET_FAMILIES: Final = sorted(set(range(_AF_MAX)) - {_AF_ALG, _AF_VSOCK})
"""The socket address families that containers may use.

AF_ALG and AF_VSOCK are excluded, because network namespaces do not confine them. A denylist would
not be safe: the filter compares 64 bits, and the kernel ignores the upper half.
"""

_PERSONALITIES: Final = (0, 0x8, 0x2_0000, 0x2_0008, 0xFFFF_FFFF)
"""The arguments that containers may pass to personality(2).

They select Linux, optionally posing as 32-bit or as version 2.6, or query the current value.
"""


def can_filter_devices() -> bool:
    """Return whether the runtime can restrict device access with :data:`DEVICES`.

    With cgroup v2, crun 1.8 needs CAP_SYS_RESOURCE for that, which a nested host may lack. There,
    containers cannot create device nodes, and their bind mounts have no usable ones.
    """
    if not Path("/sys/fs/cgroup/cgroup.controllers").exists():
        return True
    _, _, rest = Path("/proc/self/status").read_bytes().partition(b"CapBnd:")
    bounding_set = int(rest.split()[0], 16)
    return bool(bounding_set & (1 << _CAP_SYS_RESOURCE))


def capabilities() -> list[str]:
    """Return the capabilities of root in a container."""
    return [name for name in CAPABILITIES if name != "CAP_MKNOD" or can_filter_devices()]


def masked_paths() -> list[str]:
    """Return the paths in ``/proc`` and ``/sys`` that are hidden from containers."""
    throttling = Path("/sys/devices/system/cpu").glob("cpu[0-9]*/thermal_throttle")
    return [*_MASKED_PATHS, *map(str, throttling)]


def seccomp() -> dict[str, Any]:
    """Return the system call filter."""

    def allow(name: str, operator: str, value: int, masked: int = 0) -> dict[str, Any]:
        first = {"index": 0, "op": f"SCMP_CMP_{operator}", "value": value, "valueTwo": masked}
        return {"names": [name], "action": "SCMP_ACT_ALLOW", "args": [first]}

    def refuse(names: str, error: int) -> dict[str, Any]:
        return {"names": names.split(), "action": "SCMP_ACT_ERRNO", "errnoRet": error}

    return {
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": errno.ENOSYS,
        "syscalls": [
            {"names": " ".join(_ALLOWED_CALLS.values()).split(), "action": "SCMP_ACT_ALLOW"},
            refuse(_FORBIDDEN_CALLS, errno.EPERM),
            refuse(_PROBED_CALLS, errno.ENOSYS),
            allow("clone", "MASKED_EQ", _NAMESPACE_FLAGS),
            *(allow("socket", "EQ", family) for family in _SOCKET_FAMILIES),
            *(allow("personality", "EQ", persona) for persona in _PERSONALITIES),
        ],
    }
