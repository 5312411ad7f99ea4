"""Checks of ``tox -e release``, and the single source of the version."""

import importlib.util
import io
import re
import runpy
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path
from types import ModuleType

import pytest

from twisted_kv._version import __version__
from twisted_kv.common.codec import FORMAT_VERSION
from twisted_kv.operations.admin import backup_directory
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.move_commands import PULL_FORMAT
from twisted_kv.storage.schema import DATA, LOG

ROOT = Path(__file__).resolve().parents[2]
METADATA = f"Metadata-Version: 2.4\nName: twisted-kv\nVersion: {__version__}\n"
INFO = f"twisted_kv-{__version__}.dist-info"
PLUGIN = "twisted/plugins/twisted_kv_plugin.py"
FORMATS = {
    "0.2.0.dev1": {"feature level": 2, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.2.0": {"feature level": 2, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.3.0.dev0": {"feature level": 3, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.3.0": {"feature level": 3, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.4.0.dev0": {"feature level": 3, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.4.0.dev1": {"feature level": 4, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.4.0": {"feature level": 4, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.5.0.dev0": {"feature level": 4, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.5.0.dev1": {"feature level": 5, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.5.0": {"feature level": 5, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.6.0.dev0": {"feature level": 6, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
    "0.6.0": {"feature level": 6, "data": 3, "log": 2, "backup": 2, "messages": 1, "moves": 6},
}
"""What each version writes. Add a row for a new version, and never change one."""


@pytest.fixture(scope="module")
def releasing() -> ModuleType:
    """The program .ci/release.py, imported as a module."""
    spec = importlib.util.spec_from_file_location("releasing", ROOT / ".ci" / "release.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def sdist(place: Path, files: dict[str, str], mtime: int = 0, owner: str = "") -> Path:
    """Create an sdist with these files."""
    place.mkdir(exist_ok=True)
    target = place / f"twisted_kv-{__version__}.tar.gz"
    with tarfile.open(target, "w:gz") as tar:
        for name, text in files.items():
            entry = tarfile.TarInfo(f"twisted_kv-{__version__}/{name}")
            entry.size, entry.mtime, entry.uname = len(text.encode()), mtime, owner
            tar.addfile(entry, io.BytesIO(text.encode()))
    return target


def wheel(place: Path, *names: str, metadata: str = METADATA) -> Path:
    """Create a wheel of empty files with metadata."""
    target = place / f"twisted_kv-{__version__}-py3-none-any.whl"
    with zipfile.ZipFile(target, "w") as archive:
        for name in names:
            archive.writestr(name, "")
        archive.writestr(f"{INFO}/METADATA", metadata)
    return target


@pytest.mark.slow
def test_the_version_has_a_single_source(releasing: ModuleType) -> None:
    """The package, the metadata, the documents and both programs read it from there."""
    assert releasing.version_in((ROOT / "twisted_kv" / "_version.py").read_text()) == __version__
    assert 'version = { attr = "twisted_kv._version.__version__" }' in (ROOT / "pyproject.toml").read_text()
    documents = runpy.run_path(str(ROOT / "docs" / "conf.py"))
    assert documents["release"] == documents["version"] == __version__
    for program in (["-m", "twisted_kv.cli"], ["-c", "from twisted.scripts.twistd import run; run()", "kv-node"]):
        ended = subprocess.run([sys.executable, *program, "--version"], capture_output=True, text=True, check=True)
        assert re.search(rf"\b{re.escape(__version__)}$", ended.stdout.strip())


def test_a_new_format_or_feature_level_has_a_new_version() -> None:
    present = {"feature level": FEATURE_LEVEL, "data": DATA.format, "log": LOG.format}
    present |= {"backup": backup_directory.FORMAT, "messages": FORMAT_VERSION, "moves": PULL_FORMAT}
    assert FORMATS.get(__version__) == present, "raise the version (CONTRIBUTING.md), and add its row to FORMATS"


def test_the_news_have_a_section_for_this_version(releasing: ModuleType) -> None:
    releasing.check_news((ROOT / "NEWS.md").read_text(), __version__)
    releasing.check_news("## 0.3.0 (2027-01-31)\n", "0.3.0")
    for news in ("", "## 0.3.0 (not released)\n", "## 0.3.0\n", "## 0.3.01 (2027-01-31)\n"):
        with pytest.raises(releasing.Wrong, match=r"no section '## 0\.3\.0 "):
            releasing.check_news(news, "0.3.0")


def test_one_command_writes_a_version_everywhere(releasing: ModuleType, tmp_path: Path) -> None:
    program = runpy.run_path(str(ROOT / ".ci" / "set_version.py"))
    files = [program[name] for name in ("VERSION", "KUBERNETES", "FORMATS", "LEVELS", "NEWS")]
    for name in files:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text((ROOT / name).read_text())
    for version in ("8.0.0.dev0", "8.0.0", "9.0.0.dev0", "9.0.0.dev1", "9.0.0"):
        program["set_version"](tmp_path, version)
        module, kubernetes, formats, levels, news = [(tmp_path / name).read_text() for name in files]
        assert releasing.version_in(module) == version and f"newTag: {version}\n" in kubernetes
        assert f'"{version}": {{"feature level": {FEATURE_LEVEL},' in formats
        assert ".dev" in version or "in no release yet" not in levels
        releasing.check_news(news, version)
    with pytest.raises(SystemExit, match="was used before"):
        program["set_version"](tmp_path, "8.0.0")


def test_times_and_owners_are_removed_from_an_sdist(releasing: ModuleType, tmp_path: Path) -> None:
    files = {"a": "1", "b": "2"}
    one = sdist(tmp_path / "one", files, mtime=1, owner="alice")
    two = sdist(tmp_path / "two", dict(reversed(files.items())), mtime=2, owner="bob")
    assert releasing.sums(one.parent) != releasing.sums(two.parent)
    for made in (one, two):
        releasing.normalize(made, 1_700_000_000)
    assert releasing.sums(one.parent) == releasing.sums(two.parent)
    with tarfile.open(one) as tar:
        assert [(member.name.rpartition("/")[2], member.mtime, member.uname) for member in tar] == [
            ("a", 1_700_000_000, ""),
            ("b", 1_700_000_000, ""),
        ]


def test_an_sdist_contains_the_repository(releasing: ModuleType, tmp_path: Path) -> None:
    complete = {"PKG-INFO": METADATA, "setup.cfg": "", "twisted_kv.egg-info/SOURCES.txt": "", "tests/a.py": ""}
    releasing.check_sdist(sdist(tmp_path, complete), ["tests/a.py"], __version__)
    for files, tracked, line in (
        (complete, ["tests/a.py", "docs/b.md"], "lacks docs/b.md"),
        (complete | {"twistd.log": ""}, ["tests/a.py"], "holds twistd.log"),
        (complete | {"PKG-INFO": METADATA.replace(__version__, "9")}, ["tests/a.py"], "says that it is 9"),
    ):
        with pytest.raises(releasing.Wrong, match=line):
            releasing.check_sdist(sdist(tmp_path, files), tracked, __version__)


def test_a_wheel_contains_only_the_package_and_the_plugin(releasing: ModuleType, tmp_path: Path) -> None:
    complete = ("twisted_kv/py.typed", PLUGIN)
    releasing.check_wheel(wheel(tmp_path, *complete), __version__)
    for names, line in (
        ((*complete, "twisted/__init__.py"), "beside the package"),
        ((*complete, "tests/a.py"), "beside the package"),
        (("twisted_kv/py.typed",), "beside the package"),
        ((PLUGIN,), "py.typed"),
    ):
        with pytest.raises(releasing.Wrong, match=line):
            releasing.check_wheel(wheel(tmp_path, *names), __version__)
    with pytest.raises(releasing.Wrong, match="says that it is"):
        releasing.check_wheel(wheel(tmp_path, *complete, metadata=METADATA.replace(__version__, "9")), __version__)


@pytest.mark.long
@pytest.mark.process
def test_setuptools_creates_a_complete_sdist(releasing: ModuleType, tmp_path: Path) -> None:
    """With it, tests can be run and documents be built (MANIFEST.in)."""
    if not (ROOT / ".git").exists():
        pytest.skip("this is not a clone, so the list of files is unknown")
    listed = subprocess.run(["git", "-C", str(ROOT), "ls-files"], capture_output=True, text=True, check=True).stdout
    tracked = [name for name in listed.splitlines() if (ROOT / name).exists()]
    for name in tracked:
        (tmp_path / "source" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "source" / name).write_bytes((ROOT / name).read_bytes())
    command = [sys.executable, "-m", "build", "--sdist", "--outdir", str(tmp_path), str(tmp_path / "source")]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    [made] = tmp_path.glob("*.tar.gz")
    releasing.check_sdist(made, tracked, __version__)


def test_the_check_of_a_release_looks_for_every_service(releasing: ModuleType) -> None:
    plugins = "".join(path.read_text() for path in (ROOT / "twisted" / "plugins").glob("*.py"))
    assert sorted(releasing.SERVICES) == sorted({*re.findall(r'"(kv-\w+)"', plugins)})
