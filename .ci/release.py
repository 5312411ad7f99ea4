r"""All of a release but the upload: ``tox -e release``.

1. Builds the source archive and the pure wheel of the commit that is checked out, in two places, compares them byte by
   byte, and checks their contents.
2. Installs the wheel with the locked packages into an empty environment, and lists these packages (CycloneDX). A
   kv-node must keep a value there, and the demo must run.
3. Looks for known vulnerabilities in the locked packages, and says at the end if it could not.
4. Builds a compiled wheel from the source archive. Installs that wheel, the source archive and the commit by its git
   URL, each as a user would into an empty environment, and runs the demo there.

It leaves the files and SHA256SUMS in DIST. The compiled wheel is for one Python and one system, and is not meant for
the index, so it is in DIST/compiled. The program connects only to the package index, and without a file of advisories
to the service of pip-audit.

    python .ci/release.py [DIST [ADVISORIES]]

The steps of a release:

1. Lock the dependencies (below), and complete the section of this version in NEWS.md.
2. ``python .ci/set_version.py X.Y.Z`` writes the version into all files that name it. Commit.
3. Run ``.ci/run all``, and the endurance run of two hours.
4. Run ``tox -e release``. A known vulnerability stops it; see .ci/audit.py.
5. ``git tag vX.Y.Z``, then ``python -m twine upload dist/*.tar.gz dist/*.whl``.
6. Add the release to ``RELEASES`` in tests/support/old_versions.py. ``python -m tests.upgrades.write_archive COMMIT``
   then archives its stored data, which the tests of every later version open, and
   ``python -m tests.upgrades.write_interface`` records its public names and the examples of its manual. Commit these.
7. Set the next version, with ``.dev0``.

This writes both files of locked dependencies; add ``--upgrade`` for the newest versions:

    for extra in runtime:tls test:test; do
        uv pip compile --universal --python-version 3.15 --generate-hashes --no-header --no-annotate \
            --no-emit-index-url --extra ${extra#*:} --extra metrics -o requirements/${extra%:*}.lock pyproject.toml
    done
"""

import gzip
import hashlib
import io
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import venv
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from email import message_from_bytes
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SERVICES = ("kv-controller", "kv-group", "kv-host", "kv-node")
GENERATED = re.compile(r"PKG-INFO|setup\.cfg|twisted_kv\.egg-info/.*|.*/")
"""What an sdist holds beyond the repository."""
NOT_AUDITED = 4
"""How .ci/audit.py ends if it could not look."""
PATIENCE_SECONDS = 60.0


class Wrong(Exception):
    """One line: what keeps this from being released."""


def main(arguments: Sequence[str]) -> int:
    """Do all of it; 1 at the first thing that is wrong."""
    target = Path(arguments[0] if arguments else "dist").absolute()
    with tempfile.TemporaryDirectory(prefix="twisted-kv-release-") as name:
        try:
            release(Path(name), target, arguments[1:])
        except Wrong as wrong:
            say(f"not releasable: {wrong}")
            return 1
        except subprocess.CalledProcessError as error:
            say(f"not releasable: {' '.join(map(str, error.cmd))} ended with {error.returncode}")
            return 1
    return 0


def release(work: Path, target: Path, advisories: Sequence[str]) -> None:
    """Every step, in order."""
    commit = told("git", "-C", ROOT, "rev-parse", "HEAD").strip()
    os.environ["SOURCE_DATE_EPOCH"] = epoch = told("git", "-C", ROOT, "log", "-1", "--format=%ct").strip()
    if told("git", "-C", ROOT, "status", "--porcelain").strip():
        say("note: what is not committed is not in it")
    version = version_in((ROOT / "twisted_kv" / "_version.py").read_text())
    check_news((ROOT / "NEWS.md").read_text(), version)
    for name in ("TWISTED_KV_COMPILED", "PYTHONPATH"):
        os.environ.pop(name, None)
    os.umask(0o022)  # modes are part of what is built
    with step(f"built twice from {commit[:12]}, and the same bytes came out"):
        first, second = (built(work / place, int(epoch)) for place in ("one", "two or more"))
        if sums(first) != sums(second):
            raise Wrong(f"two builds differ: {sums(first)} and {sums(second)}")
    [sdist], [wheel] = first.glob("*.tar.gz"), first.glob("*.whl")
    with step("sdist and wheel hold what they should, and agree on the version"):
        check_sdist(sdist, told("git", "-C", ROOT, "ls-files").splitlines(), version)
        check_wheel(wheel, version)
        # W004 rejects module names that begin with a digit, such as Django's migrations.
        run(sys.executable, "-m", "check_wheel_contents", "--ignore=W004", "--toplevel=twisted_kv,twisted", wheel)
        run(sys.executable, "-m", "twine", "check", "--strict", sdist, wheel)
    with step("installed in an empty environment, it keeps a value"):
        lock = ("--require-hashes", "--requirement", ROOT / "requirements" / "runtime.lock")
        programs = installed(work / "locked", lock, ("--no-deps", wheel))
        check_installed(programs, work, version)
    with step("the pure wheel runs the demo"):
        check_demo(programs, work, f"twisted-kv {version}")
    with step("what was installed with it is listed"):
        bill = first / f"twisted_kv-{version}.cdx.json"
        bare = ["--pyproject", ROOT / "pyproject.toml", "--output-reproducible", "--output-file", bill]
        run(sys.executable, "-m", "cyclonedx_py", "environment", *bare, programs / "python")
    with step("known vulnerabilities were looked for in what is locked"):
        audit = audited(advisories)
    for name, source in (("source archive", sdist), ("git URL", f"twisted-kv @ git+{ROOT.as_uri()}@{commit}")):
        with step(f"the {name} runs the demo"):
            check_demo(installed(work / name.replace(" ", "-"), [source]), work, f"twisted-kv {version}")
    with step("a compiled wheel is built"):
        compiled = compiled_wheel(sdist, work / "compiled")
    with step("the compiled wheel runs the demo"):
        check_demo(installed(work / "compiled-wheel", [compiled]), work, f"twisted-kv (compiled) {version}")
    shutil.copytree(compiled.parent, target / "compiled", dirs_exist_ok=True)
    for file in sorted(first.iterdir()):
        shutil.copy(file, target)
    lines = "".join(f"{digest}  {name}\n" for name, digest in sums(first).items())
    (target / "SHA256SUMS").write_text(lines)
    say(f"\n{lines}\nin {target}; upload with: python -m twine upload {target}/*.tar.gz {target}/*.whl")
    say(audit)


def audited(advisories: Sequence[str]) -> str:
    """What the audit says last (.ci/audit.py). That it could not look keeps nothing back, and is the last word."""
    given = [option for path in advisories for option in ("--advisories", path)]
    command = [sys.executable, ROOT / ".ci" / "audit.py", *given]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    say(ended.stdout.strip() or ended.stderr.strip())
    if ended.returncode not in (0, NOT_AUDITED):
        raise Wrong("known vulnerabilities are not answered")
    return ended.stdout.strip().splitlines()[-1]


def built(place: Path, epoch: int) -> Path:
    """A folder with sdist and wheel of the commit that is checked out, made in this place."""
    source, target = place / "source", place / "dist"
    source.mkdir(parents=True)
    archive = subprocess.run(["git", "-C", ROOT, "archive", "HEAD"], capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(source, filter="data")
    run(sys.executable, "-m", "build", "--outdir", target, source)
    [sdist] = target.glob("*.tar.gz")
    normalize(sdist, epoch)
    return target


def normalize(sdist: Path, epoch: int) -> None:
    """Take out of an sdist who made it and when; setuptools writes both.

    A file that could be executed still can; all else of its mode is set.
    """
    with tarfile.open(sdist) as tar:
        members = [(member, tar.extractfile(member)) for member in tar.getmembers()]
        contents = [(member, file.read() if file is not None else b"") for member, file in members]
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for member, content in sorted(contents, key=lambda each: each[0].name):
            entry = tarfile.TarInfo(member.name)
            entry.type, entry.size, entry.mtime = member.type, len(content), epoch
            entry.mode = 0o755 if member.isdir() or member.mode & 0o100 else 0o644
            tar.addfile(entry, io.BytesIO(content))
    with sdist.open("wb") as file, gzip.GzipFile("", "wb", 9, file, epoch) as packed:
        packed.write(raw.getvalue())


def check_sdist(sdist: Path, tracked: Sequence[str], version: str) -> None:
    """It is the repository, tests and documents and all, and nothing else."""
    with tarfile.open(sdist) as tar:
        names = [member.name.partition("/")[2] for member in tar.getmembers() if member.isfile()]
        information = tar.extractfile(f"{sdist.name.removesuffix('.tar.gz')}/PKG-INFO")
        metadata = information.read() if information is not None else b""
    if missing := sorted(set(tracked) - set(names)):
        raise Wrong(f"the sdist lacks {missing[0]} and {len(missing) - 1} more: see MANIFEST.in")
    if strange := sorted(name for name in set(names) - set(tracked) if not GENERATED.fullmatch(name)):
        raise Wrong(f"the sdist holds {strange[0]} and {len(strange) - 1} more, which are not in the repository")
    check_version(sdist.name, metadata, version)


def check_wheel(wheel: Path, version: str) -> None:
    """It is the package and the twistd plugin; the rest of ``twisted/`` belongs to Twisted."""
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        [metadata] = [name for name in names if name.endswith(".dist-info/METADATA")]
        check_version(wheel.name, archive.read(metadata), version)
    plugin = "twisted/plugins/twisted_kv_plugin.py"
    strange = [name for name in names if not re.match(r"twisted_kv/|twisted_kv-[^/]*\.dist-info/", name)]
    if strange != [plugin]:
        raise Wrong(f"the wheel holds {strange} beside the package, not {plugin} alone")
    if "twisted_kv/py.typed" not in names:
        raise Wrong("the wheel lacks py.typed")


def check_version(name: str, metadata: bytes, version: str) -> None:
    """A file and the metadata in it are of this version."""
    found = message_from_bytes(metadata)["Version"]
    if found != version or f"-{version}" not in name:
        raise Wrong(f"{name} says that it is {found}, and twisted_kv/_version.py that it is {version}")


def check_news(news: str, version: str) -> None:
    """NEWS.md has a section for this version, with the day of its release. That of a ``.dev`` version needs no day."""
    number, _, is_unreleased = version.partition(".dev")
    day = r"\d{4}-\d\d-\d\d" + ("|not released" if is_unreleased else "")
    if not re.search(rf"^## {re.escape(number)} \(({day})\)$", news, re.MULTILINE):
        raise Wrong(f"NEWS.md has no section '## {number} (YYYY-MM-DD)'")


def version_in(text: str) -> str:
    """What _version.py says."""
    found = re.search(r'^__version__ = "([^"]+)"$', text, re.MULTILINE)
    if found is None:
        raise Wrong("twisted_kv/_version.py says no version")
    return found[1]


def compiled_wheel(sdist: Path, place: Path) -> Path:
    """Return a wheel with compiled modules, built from the source archive. A cached wheel could be a pure one."""
    pip = (sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-cache-dir")
    run("env", "TWISTED_KV_COMPILED=required", *pip, "--wheel-dir", place, sdist)
    [wheel] = place.glob("*.whl")
    return wheel


def installed(place: Path, *installations: Sequence[object]) -> Path:
    """Return the folder of programs of a new environment, after ``pip install`` with each of these argument lists."""
    venv.create(place, symlinks=True)
    pip = (sys.executable, "-m", "pip", "--python", place / "bin" / "python")
    for arguments in installations:
        run(*pip, "install", "--quiet", *arguments)
    run(*pip, "check")
    return place / "bin"


def check_demo(programs: Path, work: Path, name: str) -> None:
    """The installation has this name and version, and the demo succeeds outside the checkout."""
    if name not in (said := told(programs / "twistd", "kv-host", "--version", cwd=work)):
        raise Wrong(f"twistd says {said.strip()}, not {name}")
    told(programs / "twisted-kv", "demo", cwd=work)


def check_installed(programs: Path, work: Path, version: str) -> None:
    """The programs say who they are, and a kv-node keeps a value over a kill."""
    listed = told(programs / "twistd", "--help", cwd=work)
    if missing := [service for service in SERVICES if service not in listed]:
        raise Wrong(f"twistd does not list {missing}")
    for command in ((programs / "twisted-kv",), (programs / "twistd", "kv-node")):
        if version not in (said := told(*command, "--version", cwd=work)):
            raise Wrong(f"{command[0].name} says {said.strip()}, not {version}")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    kv = (programs / "twisted-kv", "-c", f"tcp:127.0.0.1:{port}", "--timeout", "30")
    with node(programs, work, port):
        told(*kv, "put", "greeting", "hello", cwd=work)
    with node(programs, work, port) as process:
        if (said := told(*kv, "get", "greeting", cwd=work)) != "hello":
            raise Wrong(f"hello was put, and {said!r} came back")
        process.terminate()
        if process.wait(timeout=15) != -signal.SIGTERM:
            raise Wrong("it did not end by the SIGTERM that it was sent")


@contextmanager
def node(programs: Path, work: Path, port: int) -> Iterator[subprocess.Popen[bytes]]:
    """A kv-node that is killed afterwards."""
    listen = f"tcp:{port}:interface=127.0.0.1"
    command = [str(programs / "twistd"), "-n", "--pidfile=", "kv-node", "--data", "kept", "--listen", listen]
    with subprocess.Popen(command, cwd=work, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def sums(folder: Path) -> dict[str, str]:
    """Name → SHA-256 of each file."""
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in sorted(folder.iterdir())}


@contextmanager
def step(text: str) -> Iterator[None]:
    """Say what was done and how long it took."""
    began = time.monotonic()
    yield
    say(f"{time.monotonic() - began:6.1f} s  {text}")


def run(*command: object) -> None:
    """Run a program that must end with 0; what it said is shown if it does not."""
    told(*command)


def told(*command: object, cwd: Path = ROOT) -> str:
    """The output of a program that must end with 0; what it said is shown if it does not."""
    ended = subprocess.run(list(map(str, command)), cwd=cwd, capture_output=True, text=True, check=False)
    if ended.returncode != 0:
        say(ended.stdout + ended.stderr)
        ended.check_returncode()
    return ended.stdout


def say(line: str) -> None:
    """One line, at once."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
