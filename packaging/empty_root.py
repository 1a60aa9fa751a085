"""Installs a wheel in empty Debian systems, and runs there what the README shows.

`python packaging/empty_root.py [SUITE...]` makes each system below `target/roots`, installs nothing
but Python in it, and takes the wheel from `target/wheels`. It has to run as root, and needs
`debootstrap`. For another processor (`--architecture arm64`), `qemu-user-static` runs the programs.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
ROOTS = ROOT / "target" / "roots"
# The oldest release of Debian whose Python is new enough, and the newest.
SUITES = ("bookworm", "sid")
# Maps Debian's architecture names to those in wheel names.
ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}
# The working folder inside the system.
TRIED = Path("/tried")
PYTHON = TRIED / "venv/bin/python"


def wheel_for(architecture: str) -> Path:
    """Return the latest wheel for Debian on this architecture."""
    machine = ARCHITECTURES[architecture]
    found = list((ROOT / "target" / "wheels").glob(f"*-manylinux*_{machine}.whl"))
    if not found:
        raise SystemExit(f"there is no wheel: run `make wheels TARGETS=linux-{machine}` first")
    return max(found, key=lambda wheel: wheel.stat().st_mtime)


def make_system(suite: str, architecture: str) -> Path:
    """Install Debian's smallest set of packages and Python, once."""
    system = ROOTS / f"{suite}-{architecture}"
    if system.exists():
        return system
    unfinished = system.with_suffix(".unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir(parents=True)
    command = ["debootstrap", "--variant=minbase", "--include=python3-venv"]
    subprocess.run([*command, f"--arch={architecture}", suite, unfinished], check=True)
    return unfinished.rename(system)


def run(system: Path, *command: str | Path) -> str:
    """Run a command in the system, in a separate process namespace, and return its output."""
    inside = ["unshare", "--mount", "--pid", "--fork", f"--mount-proc={system / 'proc'}"]
    variables = {"PATH": "/usr/sbin:/usr/bin:/bin", "LANG": "C.UTF-8", "HOME": "/root"}
    # The command runs in /tried, because a user does not work in the root folder either.
    enter = ["chroot", str(system), "/bin/sh", "-c", f'cd {TRIED} && exec "$@"', "sh"]
    whole = [*inside, *enter, *map(str, command)]
    done = subprocess.run(whole, env=variables, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        said = " ".join(map(str, command))
        raise SystemExit(f"{done.stdout}`{said}` failed in {system} with {done.returncode}")
    return done.stdout


def try_wheel(wheel: Path, system: Path) -> None:
    """Install the wheel, and run the README's program, the crash example and the demo."""
    folder = system / TRIED.relative_to("/")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    shutil.copy(wheel, folder)
    shutil.copy(ROOT / "examples" / "killed.py", folder)
    shutil.copytree(ROOT / "docs", folder / "docs")
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (program, shown), *_ = re.findall(r"```python\n(.*?)```\n\n```text\n(.*?)```", readme, re.S)
    (folder / "first.py").write_text(program, encoding="utf-8")

    run(system, "python3", "-m", "venv", "venv")
    started = time.monotonic()
    run(system, PYTHON, "-m", "pip", "install", "--quiet", "--no-index", wheel.name)
    printed = run(system, PYTHON, "first.py")
    seconds = time.monotonic() - started
    if printed != shown:
        raise SystemExit(f"the README's program printed {printed!r} instead of {shown!r}")
    version = run(system, PYTHON, "--version").strip()
    print(f"{system.name}, {version}: first transaction {seconds:.1f} s after `pip install`")
    print(run(system, PYTHON, "killed.py"), end="")
    print(run(system, PYTHON.with_name("unanimity"), "demo", "docs"), end="", flush=True)


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suites", nargs="*", metavar="SUITE", default=SUITES)
    parser.add_argument("--architecture", choices=ARCHITECTURES, default="amd64")
    arguments = parser.parse_args()
    if os.geteuid() != 0 or not shutil.which("debootstrap"):
        parser.error("run it as root, after `apt-get install debootstrap`")
    wheel = wheel_for(arguments.architecture)
    for suite in arguments.suites:
        try_wheel(wheel, make_system(suite, arguments.architecture))


if __name__ == "__main__":
    main()
