"""Builds wheels for several systems on one Linux machine, and checks code for the others.

`python packaging/targets.py wheels [NAME...]` writes wheels into `target/wheels`: without names,
for every system that Linux can build for. `native` is the system that this runs on.
`python packaging/targets.py check NAME...` only asks the compiler. zig is the linker and the C
compiler. The standard library of a target comes from rustup.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import NamedTuple

import frameworks

ROOT = Path(__file__).resolve().parents[1]
BUILT = ROOT / "target" / "wheels"
FRAMEWORKS = ROOT / "target" / "frameworks"
# Larger wheels are rejected, so that installation takes only seconds.
WHEEL_BYTES_MAX = 25 << 20


class Target(NamedTuple):
    """A system that the package runs on."""

    triple: str
    # The oldest supported version of the system or its C library, as in a wheel's name. Without a
    # tag, the wheel must be built on that system, which alone has the libraries to link with.
    tag: str = ""


TARGETS = {
    "linux-x86_64": Target("x86_64-unknown-linux-gnu", "manylinux_2_17"),
    "linux-aarch64": Target("aarch64-unknown-linux-gnu", "manylinux_2_17"),
    "musl-x86_64": Target("x86_64-unknown-linux-musl", "musllinux_1_2"),
    "musl-aarch64": Target("aarch64-unknown-linux-musl", "musllinux_1_2"),
    "macos": Target("aarch64-apple-darwin", "macosx_11_0"),
    "windows": Target("x86_64-pc-windows-gnu"),
}


def require_library(target: Target) -> None:
    """Exit unless Rust's standard library for the target is installed."""
    command = ["rustc", "--print", "target-libdir", "--target", target.triple]
    folder = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    if not (folder and Path(folder).is_dir()):
        raise SystemExit(
            f"there is no standard library for {target.triple}; "
            f"run `rustup target add {target.triple}`"
        )


def check(target: Target) -> None:
    """Check that all of the package's code compiles for the target."""
    require_library(target)
    # Use the wheels' profile, so that both share the artifacts built for the host.
    command = ["cargo-zigbuild", "check", "--package", "unanimity-python", "--profile", "wheel"]
    # Nothing is linked, so any Python will do.
    variables = os.environ | {"PYO3_NO_PYTHON": "1"}
    # zig rejects a C library that embeds its build time.
    variables[f"CFLAGS_{target.triple.replace('-', '_')}"] = "-Wno-date-time"
    subprocess.run([*command, "--target", target.triple], cwd=ROOT, env=variables, check=True)


def native() -> Target:
    """Return the host system."""
    about = subprocess.run(["rustc", "-vV"], capture_output=True, text=True, check=True).stdout
    (triple,) = (line[6:] for line in about.splitlines() if line.startswith("host: "))
    return Target(triple)


def build_wheel(target: Target, profile: str = "wheel", into: Path = BUILT) -> Path:
    """Build a wheel for every supported version of CPython."""
    require_library(target)
    (ROOT / "target").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as place:
        command = ["maturin", "build", "--profile", profile, "--target", target.triple]
        command += ["--interpreter", sys.executable, "--out", place]
        variables = dict(os.environ)
        if target.tag:
            command.append("--zig")
        if target.tag.startswith("macosx"):
            frameworks.write(FRAMEWORKS, target.triple)
            frameworks.link_strip_tool(FRAMEWORKS)
            variables["PATH"] = f"{FRAMEWORKS}:{variables['PATH']}"
            variables["CARGO_TARGET_AARCH64_APPLE_DARWIN_RUSTFLAGS"] = f"-L framework={FRAMEWORKS}"
        elif target.tag:
            command += ["--compatibility", target.tag]
        subprocess.run(command, cwd=ROOT, env=variables, check=True)
        (built,) = Path(place).glob("*.whl")
        if target.tag.startswith("macosx"):
            with zipfile.ZipFile(built) as wheel:
                frameworks.check(Path(wheel.extract("unanimity/_engine.abi3.so", place)))
        into.mkdir(exist_ok=True)
        return Path(shutil.copy(built, into))


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["wheels", "check"])
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(TARGETS))
    arguments = parser.parse_args()
    known = TARGETS | ({"native": native()} if "native" in arguments.names else {})
    unknown = [name for name in arguments.names if name not in known]
    if unknown:
        parser.error(f"{unknown[0]} is none of {', '.join(TARGETS)}, native")
    for name in arguments.names or [name for name, target in TARGETS.items() if target.tag]:
        target = known[name]
        if arguments.what == "check":
            check(target)
            print(f"{name}: the code compiles")
            continue
        if name != "native" and not target.tag:
            raise SystemExit(f"a wheel for {name} is built there: `{sys.argv[0]} wheels native`")
        wheel = build_wheel(target)
        size = wheel.stat().st_size
        print(f"{wheel.relative_to(ROOT)}: {size / 2**20:.1f} MiB")
        if size > WHEEL_BYTES_MAX:
            raise SystemExit(f"it is larger than {WHEEL_BYTES_MAX >> 20} MiB")


if __name__ == "__main__":
    main()
