"""Compiles the BPF programs in ``agent/fastpath``: run ``python deploy/build_programs.py``.

The object files are not in git. They are also compiled when the package is built or installed. They
do not depend on the kernel's version, and fit every processor with this machine's byte order.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
HEADERS = b"#include <linux/bpf.h>\n#include <bpf/bpf_helpers.h>\n"
MISSING = (
    "building without the fast path, so packets will take the ordinary path: "
    "it needs clang and the headers of libbpf (apt-get install clang libbpf-dev)"
)


def build(root: Path = ROOT) -> bool:
    """Compile everything; return False, and leave no object file, if there is no compiler.

    Raises:
        subprocess.CalledProcessError: the compiler failed, and has printed the reason.
    """
    folder = root / "agent" / "fastpath"
    command = [
        os.environ.get("CLANG", "clang"),
        *("-target", "bpf", "-mcpu=v3", "-O2", "-Wall", "-Wextra", "-c"),
        *("-g", "-fdebug-compilation-dir=."),  # libbpf reads the maps' types from it
        f"-I/usr/include/{sysconfig.get_config_var('MULTIARCH') or ''}",  # for asm/types.h
    ]
    if not _compiles(command):
        for path in folder.glob("*.o"):
            path.unlink()
        return False
    for source in sorted(folder.glob("*.c")):
        temporary = folder / f".{source.stem}.o"  # running daemons always find a complete file
        subprocess.run([*command, source.name, "-o", temporary.name], cwd=folder, check=True)
        temporary.replace(source.with_suffix(".o"))
    return True


def _compiles(command: list[str]) -> bool:
    try:
        probe = [*command, "-x", "c", "-", "-o", os.devnull]
        return (
            subprocess.run(probe, input=HEADERS, capture_output=True, check=False).returncode == 0
        )
    except OSError:
        return False


if __name__ == "__main__" and not build():
    print(f"warning: {MISSING}", file=sys.stderr)
