"""Builds a wheel for Windows on Linux, and tests it under Wine.

    python packaging/wine.py [PYTEST ARGUMENT...]

Everything is installed under `target/windows`. The wheel is not optimized. The tests run in a
folder whose path has a drive letter, a space and characters outside of ASCII.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import targets
from targets import ROOT

PLACE = ROOT / "target" / "windows"
PREFIX, PYTHON = PLACE / "prefix", PLACE / "python"
PACKAGES = PYTHON / "Lib" / "site-packages"
VERSION = "3.11"
TEMPORARY = "Zürich 東京"
# Rust's standard library needs this function of Windows 10, which Wine before 8.14 lacks.
PROCESS_PRNG = """
#include <windows.h>
#include <ntsecapi.h>
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T size) {
    return RtlGenRandom(data, (ULONG)size);
}
"""
ENVIRONMENT = os.environ | {"WINEPREFIX": str(PREFIX), "WINEDEBUG": "-all", "LC_ALL": "C.UTF-8"}


def run(*command: str | Path, stdin: bytes = b"") -> None:
    """Run a command, and exit if it fails."""
    # Python under Wine needs pipes or a terminal, not files.
    with subprocess.Popen(
        command,
        cwd=ROOT,
        env=ENVIRONMENT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        process.stdin.write(stdin)
        process.stdin.close()
        for line in process.stdout:
            print(line.decode(errors="replace").rstrip(), flush=True)
    if process.returncode:
        raise SystemExit(f"{' '.join(map(str, command[:4]))} exited with {process.returncode}")


def set_up() -> None:
    """Install Python for Windows, and create Wine's files."""
    if not PYTHON.exists():
        options = ["--quiet", "--yes", "--platform=win-64", f"--prefix={PYTHON}"]
        channel = ["--override-channels", "--channel=conda-forge"]
        run("micromamba", "create", *options, *channel, f"python={VERSION}")
    run("wine", "winecfg", "-v", "win10")
    library = PREFIX / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    if not library.exists():
        compiler = ["x86_64-w64-mingw32-gcc", "-shared", "-xc", "-", "-ladvapi32"]
        run(*compiler, "-o", library, stdin=PROCESS_PRNG.encode())
    shutil.rmtree(PREFIX / "drive_c" / TEMPORARY, ignore_errors=True)
    (PREFIX / "drive_c" / TEMPORARY).mkdir()
    for name in ("TEMP", "TMP"):
        run("wine", "reg", "add", r"HKCU\Environment", "/v", name, "/d", rf"C:\{TEMPORARY}", "/f")


def install(wheel: Path) -> None:
    """Install the wheel and the test tools into the Windows Python."""
    pins = (ROOT / "requirements/test.txt").read_text(encoding="utf-8")
    tools = re.findall(r"^(?:pytest|hypothesis)\S*", pins, re.M)
    pip = [ROOT / "target" / "venv" / "bin" / "uv", "pip", "install", "--quiet"]
    platform = ["--python-platform=windows", f"--python-version={VERSION}", f"--target={PACKAGES}"]
    run(*pip, *platform, "--reinstall-package=unanimity", wheel, *tools, "tzdata")


def test(arguments: list[str]) -> None:
    """Run the README's programs, the demo and the portable tests."""
    python = ["wine", str(PYTHON / "python.exe")]
    if not arguments:
        run(*python, "packaging/try_readme.py")
        run(*python, "examples/killed.py")
        run(*python, "-m", "unanimity", "demo", "docs/learn")
        arguments = (ROOT / "tests" / "python" / "portable.txt").read_text().split()
    run(*python, "-m", "pytest", "-q", "--part=python", "-k", "not postgres", *arguments)


def main() -> None:
    """Run the command line."""
    PLACE.mkdir(parents=True, exist_ok=True)
    # The cross build would otherwise replace the files that the other builds share.
    os.environ["CARGO_TARGET_DIR"] = str(PLACE / "build")
    os.environ.pop("PYO3_PYTHON", None)
    wheel = targets.build_wheel(targets.TARGETS["windows"], "demo", PLACE)
    try:
        set_up()
        install(wheel)
        test(sys.argv[1:])
    finally:
        subprocess.run(["wineserver", "--kill"], env=ENVIRONMENT, check=False)


if __name__ == "__main__":
    main()
