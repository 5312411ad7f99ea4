"""twistd lists the services after a wheel, an editable install and in a checkout."""

import ast
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from twisted_kv._version import __version__

ROOT = Path(__file__).resolve().parents[2]
SERVICES = ("kv-controller", "kv-group", "kv-host", "kv-node")
TWISTD_HELP = "from twisted.scripts.twistd import run; import sys; sys.argv = ['twistd', '--help']; run()"

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the files that an installation needs."""
    target = tmp_path_factory.mktemp("clone")
    for name in ("twisted_kv", "twisted"):
        shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__", "dropin.cache"))
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, target / name)
    return target


@pytest.fixture(scope="module")
def bare_python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Python interpreter without packages. To install pip would take longer than most tests."""
    target = tmp_path_factory.mktemp("bare")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(target)], check=True)
    return target / "bin" / "python"


def twistd_help(python: Path, *path: Path) -> str:
    """Return the output of ``twistd --help``. Dependencies come from this environment, without its .pth files."""
    paths = [*map(str, path), sysconfig.get_paths()["purelib"], sysconfig.get_paths()["platlib"]]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(dict.fromkeys(paths))}
    # In another directory, since twistd also finds plugins in the working directory.
    ended = subprocess.run(
        [str(python), "-c", TWISTD_HELP],
        cwd="/",
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    return ended.stdout


@pytest.mark.long
def test_the_services_are_not_listed_without_the_package(bare_python: Path) -> None:
    """Otherwise the tests below would prove nothing."""
    assert "kv-" not in twistd_help(bare_python)


def test_a_wheel(clone: Path, bare_python: Path, tmp_path: Path) -> None:
    (clone / "build" / "lib" / "twisted_kv").mkdir(parents=True)
    (clone / "build" / "lib" / "twisted_kv" / "removed_module.py").touch()
    command = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--wheel-dir", str(tmp_path), str(clone)]
    subprocess.run(command, check=True, timeout=300)
    [wheel] = tmp_path.glob("twisted_kv-*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    own_files = [name for name in names if name.startswith("twisted/")]
    assert own_files == ["twisted/plugins/twisted_kv_plugin.py"], "the rest of twisted/ belongs to Twisted"
    assert "twisted_kv/py.typed" in names and "twisted_kv/removed_module.py" not in names
    metadata = zipfile.ZipFile(wheel).read(f"twisted_kv-{__version__}.dist-info/METADATA").decode()
    assert "## Example" in metadata and not re.search(r"\]\((?!https:)", metadata), "an index has no other files"
    assert {"twisted_kv/web/ready/alerts.yaml", "twisted_kv/web/ready/dashboard.json"} <= {*names}
    assert "twisted_kv/django/management/commands/kvworker.py" in names
    console = {path.name for path in (ROOT / "twisted_kv" / "web" / "console").iterdir()}
    assert {"index.html"} < console
    assert {f"twisted_kv/web/console/{name}" for name in console} <= {*names}
    assert not [name for name in names if name.startswith("tests")]
    assert wheel.name.startswith(f"twisted_kv-{__version__}-")
    entry_points = zipfile.ZipFile(wheel).read(f"twisted_kv-{__version__}.dist-info/entry_points.txt").decode()
    assert "[pytest11]\ntwisted_kv = twisted_kv.pytest_plugin\n" in entry_points
    zipfile.ZipFile(wheel).extractall(tmp_path / "site")
    help_text = twistd_help(bare_python, tmp_path / "site")
    assert all(service in help_text for service in SERVICES)


@pytest.mark.long
def test_an_editable_install(clone: Path, bare_python: Path) -> None:
    """It needs a plain .pth file, else twistd does not find the plugin in the checkout."""
    pip = [sys.executable, "-m", "pip", "--python", str(bare_python)]
    command = [*pip, "install", "-q", "--no-deps", "-e", str(clone)]
    subprocess.run(command, check=True, timeout=300)
    try:
        help_text = twistd_help(bare_python)
        assert all(service in help_text for service in SERVICES)
    finally:
        subprocess.run([*pip, "uninstall", "-q", "-y", "twisted-kv"], check=True)


def test_a_checkout(clone: Path, bare_python: Path) -> None:
    help_text = twistd_help(bare_python, clone)
    assert all(service in help_text for service in SERVICES)


def test_compiled_functions_name_each_kind_of_error_differently() -> None:
    """In a coroutine, mypyc gives a name the type of its first error, and raises a TypeError for any other."""
    statements = ast.parse((ROOT / "setup.py").read_text()).body
    [table] = [each.value for each in statements if ast.unparse(each).startswith("COMPILED =")]
    files = [f"{folder}/{name}.py" for folder, names in ast.literal_eval(table).items() for name in names.split()]
    for file in files:
        for function in ast.walk(ast.parse((ROOT / file).read_text())):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                handlers = [each for each in ast.walk(function) if isinstance(each, ast.ExceptHandler) and each.name]
                kinds = {(each.name, ast.unparse(each.type)) for each in handlers}
                assert len(dict(kinds)) == len(kinds), f"{file}: {function.name}"


def test_the_plugin_imports_nothing_from_the_package() -> None:
    """Every start of twistd imports the plugin."""
    program = (
        "import sys;"
        "from twisted.plugin import getPlugins; from twisted.application.service import IServiceMaker;"
        "list(getPlugins(IServiceMaker));"
        "print([name for name in sys.modules if name.startswith('twisted_kv')])"
    )
    ended = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    assert ended.stdout.strip() == "[]"


@pytest.mark.parametrize("requested", ["required", "1", "0"])
def test_a_package_that_must_be_compiled_is_not_installed_without_a_compiler(clone: Path, requested: str) -> None:
    """The installation ends with the reason; if compiling is only requested, it continues as pure Python."""
    compiled = clone / "twisted_kv" / "common" / f"codec{sysconfig.get_config_var('EXT_SUFFIX')}"
    compiled.write_bytes(b"by an earlier installation")
    program = (
        "import sys; sys.modules['mypyc'] = None; sys.argv = ['setup.py', 'bdist_wheel'];"
        "import runpy, setuptools; setuptools.setup = lambda **given: print('continues', given['ext_modules']);"
        "runpy.run_path('setup.py')"
    )
    environment = {**os.environ, "TWISTED_KV_COMPILED": requested}
    ended = subprocess.run(
        [sys.executable, "-c", program], cwd=clone, env=environment, capture_output=True, text=True, check=False
    )
    assert (ended.returncode, ended.stdout) == ((1, "") if requested == "required" else (0, "continues []\n"))
    assert ("mypyc is not installed" in ended.stderr) == (requested != "0")
    assert compiled.exists() == (requested != "1")
    compiled.unlink(missing_ok=True)
