"""The import contracts in ``.importlinter``, their agreement with the package map, and other rules for the source."""

import ast
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from configparser import ConfigParser
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import pytest

from twisted_kv.state_machine import feature_level

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "twisted_kv"

CONTRACTS = ConfigParser()
CONTRACTS.read_string((ROOT / ".importlinter").read_text())
MAP = (ROOT / "docs" / "internals" / "packages.md").read_text().partition("## Backward compatibility")[0]


def names_in_contract(contract: str, option: str) -> list[str]:
    """Return the modules that an option of a contract lists, relative to the package."""
    words = CONTRACTS[f"importlinter:contract:{contract}"][option].split()
    return [word.removeprefix("twisted_kv.").replace(".", "/") for word in words if word not in "|:"]


PACKAGES = names_in_contract("packages", "layers")[::-1]
"""From the lowest layer to the highest."""


def layers_of_map() -> dict[str, list[str]]:
    """Return the packages under each heading of the map's import order."""
    return {
        section.partition("\n")[0]: [
            name
            for cell in re.findall(r"^\| (`.+?) \|", section, re.MULTILINE)
            for name in re.findall(r"`([\w/]+)`", cell)
        ]
        for section in MAP.split("\n### ")[1:]
    }


def parts_of_map() -> dict[str, set[str]]:
    """Return the packages of each part that the map lists."""
    rows = re.findall(r"^\| (core|administration|optional)\b.* \| (.+) \|$", MAP, re.MULTILINE)
    parts = {part: set(re.findall(r"`([\w/]+)`", packages)) for part, packages in rows}
    parts["core"].update(name for name in layers_of_map()["Shared definitions"] if "/" not in name)
    return parts


PUBLIC_TWICE = ("Entry", "Append")
"""Names of public classes of the clients that the documented consensus library has, too."""

ENTRY_POINTS = (
    "twisted_kv",
    # Imported on first use of a name in ``twisted_kv``.
    "twisted_kv.adapters.deferred",
    "twisted_kv.cli.__main__",
    "twisted_kv.cli.all_commands",
    "twisted_kv.cli.regular_backup",
    "twisted_kv.asyncio",
    "twisted_kv.blocking",
    "twisted_kv.dask",
    "twisted_kv.dramatiq",
    "twisted_kv.django.admin",
    "twisted_kv.django.apps",
    "twisted_kv.django.channel_layer",
    "twisted_kv.django.management.commands.kvworker",
    "twisted_kv.django.outbox.migrations.0001_initial",
    "twisted_kv.django.outbox.backend",
    "twisted_kv.django.sessions",
    "twisted_kv.django.testing",
    "twisted_kv.telemetry",
    "twisted_kv.listeners.redis.script_process",
    "twisted_kv.server.host",
    "twisted_kv.server.hosted",
    "twisted_kv.mapreduce.examples.word_count",
    "twisted_kv.mapreduce.examples.inverted_index",
    "twisted_kv.server.controller",
    "twisted_kv.server.group",
    "twisted_kv.server.node",
    "twisted_kv.testing",
    "twisted_kv.pytest_plugin",
)


OF_PYTHON = {
    "_replace",
    "_asdict",
    "_fields",
    "_exit",
    "_getframe",
    "_xoptions",
    "_get_running_loop",
    "_set_running_loop",
}
"""Documented names that begin with an underscore."""
OF_LIBRARIES = {
    "twisted_kv.state_machine.large_dict": {"_lists"},
    "twisted_kv.settings.default_store": {"_config", "_TestState"},
}
"""Private names of sortedcontainers, multiprocessing and Django. Each has a test that fails if it changes."""


def module_name(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


MODULES = {module_name(path): path for path in sorted(PACKAGE.rglob("*.py"))}


class Source(NamedTuple):
    """What the tests need of a module. Its syntax tree would slow down garbage collection in all later tests.

    Attributes:
        imports: all imported modules, also those imported in functions or for type checkers.
        classes: names of the classes that it defines.
        calls: names of called functions, with their lines.
        names: all names of variables and attributes.
        defined, private_uses: as ``private_names`` returns them.
    """

    imports: frozenset[str]
    classes: tuple[str, ...]
    calls: tuple[tuple[str, int], ...]
    names: frozenset[str]
    defined: set[str]
    private_uses: set[str]


def name_in(called: ast.expr) -> str:
    """Return ``function`` or ``module.function``, which takes less time than ``ast.unparse``."""
    if isinstance(called, ast.Attribute) and isinstance(called.value, ast.Name):
        return f"{called.value.id}.{called.attr}"
    return called.id if isinstance(called, ast.Name) else ""


def private_names(nodes: list[ast.AST]) -> tuple[set[str], set[str]]:
    """Return the names that a module defines, and the private ones that it uses of other objects than ``self``."""
    defined, used = set(), set()
    for node in nodes:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
                defined.add(name)
            case ast.Attribute(ast.Name("self" | "cls") | ast.Call(ast.Name("super")), name, context):
                defined.update([name] if isinstance(context, ast.Store) else [])
            case ast.Attribute(_, name) | ast.Call(ast.Name("getattr" | "hasattr"), [_, ast.Constant(str(name)), *_]):
                used.add(name)
            case ast.ImportFrom(_, names):
                used.update(alias.name for alias in names)
    return defined, {name for name in used if name.startswith("_") and not name.endswith("__")}


EXAMINED_NODES = (ast.Name, ast.Attribute, ast.Call, ast.stmt)


@cache
def source_of(module: str) -> Source:
    tree = ast.parse(MODULES[module].read_text(), str(MODULES[module]))
    nodes = [node for node in ast.walk(tree) if isinstance(node, EXAMINED_NODES)]
    return Source(
        frozenset(imports_in(nodes, module)),
        tuple(node.name for node in tree.body if isinstance(node, ast.ClassDef)),
        tuple((name_in(node.func), node.lineno) for node in nodes if isinstance(node, ast.Call)),
        frozenset(getattr(node, "id", getattr(node, "attr", "")) for node in nodes),
        *private_names(nodes),
    )


def imports_of(module: str) -> frozenset[str]:
    return source_of(module).imports


def package_of(module: str) -> str:
    return module.partition(".")[2].partition(".")[0]


def is_in(module: str, *folders: str) -> bool:
    return package_of(module) in folders or folder_of(module) in folders


def owner_of(module: str) -> str:
    """Return the package whose private names a module may use. Some top-level folders only group packages."""
    return folder_of(module) if is_in(module, "common", "operations", "listeners") else package_of(module)


def imports_in(nodes: list[ast.AST], module: str) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{module} imports relatively"
            assert node.module is not None
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def package_imports_of(module: str) -> set[str]:
    """Return the imported modules of this package."""
    return {name for name in imports_of(module) if name in MODULES} - {module}


def folder_of(module: str) -> str:
    """Return the first two parts of a module's path in the package, such as ``consensus/raft``."""
    return "/".join(module.split(".")[1:3])


@pytest.mark.process
def test_the_import_contracts_are_kept() -> None:
    pytest.importorskip("importlinter", reason="it needs the extra lint, which .ci/run installs")
    program = "from importlinter.cli import lint_imports_command; lint_imports_command()"
    command = [sys.executable, "-c", program, "--no-cache"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_the_map_lists_every_package_in_the_import_order_of_the_contracts() -> None:
    listed = [name for names in layers_of_map().values() for name in names]
    assert [*dict.fromkeys(name.partition("/")[0] for name in listed)] == PACKAGES
    assert set(listed) <= {*PACKAGES, *map(folder_of, MODULES)}
    assert {package_of(module) for module in MODULES} - {""} == {*PACKAGES}


def test_the_contracts_order_every_subpackage() -> None:
    folders = {folder_of(module) for module, path in MODULES.items() if path.name == "__init__.py"}
    ordered = {
        f"{package}/{folder}"
        for package in PACKAGES
        if CONTRACTS.has_section(f"importlinter:contract:{package}")
        for folder in names_in_contract(package, "layers")
    }
    assert {each for each in folders if "/" in each} - ordered == {
        "cli/commands",
        "django/management",
        "django/outbox",
        "mapreduce/examples",
        "server/process",
        "state_machine/replay",
        "storage/migrations",
    }


@pytest.mark.parametrize(
    ("heading", "contract", "other"),
    [("Pure logic", "pure", "operations/placement"), ("Members and clients", "injected", "operations/cluster_status")],
)
def test_the_layers_of_the_map_are_those_of_the_contracts(heading: str, contract: str, other: str) -> None:
    assert [*layers_of_map()[heading], other] == names_in_contract(contract, "source_modules")


def test_the_core_of_the_map_is_that_of_the_contract() -> None:
    core = parts_of_map()["core"]
    assert set(names_in_contract("core", "source_modules")) == core
    assert set(names_in_contract("core", "forbidden_modules")) == set().union(*parts_of_map().values()) - core


def test_each_package_is_in_one_part() -> None:
    listed = [package for packages in parts_of_map().values() for package in packages]
    others = {module for module in MODULES if sum(is_in(module, package) for package in listed) != 1}
    assert others == {"twisted_kv", "twisted_kv.listeners", "twisted_kv.listeners.restricted_http"}


PLAIN_GROUP = """
import sys
from twisted.internet import reactor
from twisted.logger import globalLogPublisher
from twisted.plugins.twisted_kv_plugin import kv_group

def stop_when_listening(event):
    if event.get("event") == "listening":
        print("listening")
        reactor.callLater(0.5, reactor.stop)

globalLogPublisher.addObserver(stop_when_listening)
options = kv_group.options()
options.parseOptions(sys.argv[1:])
service = kv_group.makeService(options)
service.startService()
reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
reactor.run()
print(*sys.modules)
"""


@pytest.mark.process
def test_a_plain_group_loads_no_optional_part(tmp_path: Path) -> None:
    options = "--gid 1 --node 1 --data d --listen unix:group --peer 1=unix:group --controller unix:absent"
    command = [sys.executable, "-c", PLAIN_GROUP, *options.split()]
    first, *loaded = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120).split()
    assert first == "listening" and "twisted_kv.replica.member" in loaded
    unneeded = parts_of_map()["optional"] | {"operations/admin", "operations/placement", "operations/hosts", "cli"}
    assert [name for name in loaded if name in MODULES and is_in(name, *unneeded)] == []


def test_the_code_and_the_tests_of_the_courses_exist() -> None:
    table = (ROOT / "tests" / "README.md").read_text().partition("## Course assignments")[2]
    rows = re.findall(r"^\| .+ \| (`.+`) \| (`.+`) \|$", table, re.MULTILINE)
    assert len(rows) == 7
    for row in rows:
        for folder, cell in zip((PACKAGE, ROOT / "tests"), row, strict=True):
            assert all(any(folder.glob(name)) for name in re.findall(r"`(.+?)`", cell)), cell


def test_no_imports_form_a_circle() -> None:
    """``from package import module`` counts as an import of the module only."""
    packages = {module for module, path in MODULES.items() if path.name == "__init__.py"}
    TopologicalSorter({module: package_imports_of(module) - packages for module in MODULES}).prepare()


def test_no_two_classes_have_the_same_name() -> None:
    """The exceptions are counterparts: of the client styles, of Raft and Paxos, and of the services for twistd."""
    modules = defaultdict(list)
    for module in MODULES:
        for name in source_of(module).classes:
            modules[name].append(module)
    counterparts = ({"client", "adapters"}, {"consensus/raft", "consensus/paxos"})
    repeated = {
        name
        for name, found in modules.items()
        if len(found) > 1
        and not any(all({folder_of(each), package_of(each)} & kind for each in found) for kind in counterparts)
    }
    assert repeated == {"Options", *PUBLIC_TWICE}


def test_no_package_uses_a_private_name_of_another_one() -> None:
    """A subclass may use what it inherits. Types are not inferred, so a name that both packages define passes."""
    known = {owner_of(module): set(OF_PYTHON) for module in MODULES}
    for module in MODULES:
        known[owner_of(module)] |= source_of(module).defined
    foreign = {module: source_of(module).private_uses - known[owner_of(module)] for module in MODULES}
    del foreign["twisted_kv.common.scheduling.twisted_internals"]
    assert {module: names for module, names in foreign.items() if names} == OF_LIBRARIES


def test_only_replay_deals_with_old_feature_levels() -> None:
    """Other code may compare a level only with a named constant, and the lowest of these is LEVEL_MIN."""
    comparing = re.compile(r"\blevel [<>]=? \d")
    found = {name for name, path in MODULES.items() if comparing.search(path.read_text())}
    assert found == {"twisted_kv.state_machine.replay.old_levels"}
    levels = [value for name, value in vars(feature_level).items() if name.endswith("_LEVEL")]
    assert min(levels) > feature_level.LEVEL_MIN


def test_administration_is_a_library() -> None:
    """It does not print, read from the terminal or handle signals, so the console and the simulator can call it."""
    for module in (module for module in MODULES if is_in(module, "operations/admin")):
        assert not {call for call, _ in source_of(module).calls} & {"print", "input", "signal.signal"}, module
        assert not source_of(module).names & {"stdin", "stdout", "stderr"}, module


def test_dependencies_are_passed_in_below_the_top_layer() -> None:
    """No global reactor, clock, randomness, threads or print, so that the simulator can replace them."""
    forbidden = {"print", "input", "os.urandom", "Random"}
    simulated = [f"twisted_kv.operations.admin.{name}" for name in ("group_changes", "group_servers", "member_admin")]
    lower = [*PACKAGES[: PACKAGES.index("client") + 1], "operations/placement", "operations/cluster_status"]
    for module in [*(module for module in MODULES if is_in(module, *lower)), *simulated]:
        imported = imports_of(module)
        random = {name for name in imported if name.partition(".")[0] == "random"}
        assert not imported & {"twisted.internet.reactor", "time", "threading", "secrets", "uuid", "datetime"}, module
        assert random in (set(), {"random", "random.Random"}), module
        assert not [(call, line) for call, line in source_of(module).calls if call in forbidden], module


def test_nothing_is_unpickled_or_evaluated() -> None:
    """Data from a connection or a disk must never run code.

    Django's cache API requires pickle. Our backend loads only pickles that the site has signed itself, which
    ``test_only_signed_pickles_are_loaded`` checks.
    """
    allowed = {"twisted_kv.django.cache_values": {"pickle"}}
    dangerous = {"pickle", "cPickle", "marshal", "shelve", "dill", "yaml"}
    evaluating = {"eval", "exec", "compile", "__import__"}
    for module in MODULES:
        imported = {name.partition(".")[0] for name in imports_of(module)}
        assert imported & dangerous == allowed.get(module, set()), module
        assert not [(call, line) for call, line in source_of(module).calls if call in evaluating], module


def test_an_inaccessible_path_is_not_taken_for_a_missing_one() -> None:
    """``Path.exists`` and ``Path.is_file`` return False after any error. Use ``storage.path_checks`` instead."""
    callers = {name for name, path in MODULES.items() if re.search(rb"\.(exists|is_file)\(\)", path.read_bytes())}
    assert callers == {"twisted_kv.pytest_plugin"}  # it only looks for the tests' directories


def test_the_login_of_perspective_broker_is_not_used() -> None:
    """Its challenge comes from ``random``, its answer is MD5, and both are compared by ``==``."""
    stock = {"respond", "checkMD5Password", "IUsernameMD5Password", "IUsernameHashedPassword", "IUsernamePassword"}
    for module in MODULES:
        assert not source_of(module).names & stock, module


@pytest.mark.parametrize(
    "module",
    [
        "settings.credentials",
        "listeners.access.broker",
        "listeners.access.control",
        "listeners.access.etcd_tokens",
        "web.console_auth",
        "web.console_api",
        "listeners.etcd.user_calls",
        "operations.admin.certs",
        "cli.commands.security",
    ],
)
def test_secrets_come_from_the_operating_system(module: str) -> None:
    """Secrets, nonces, salts and tokens: the numbers of ``random`` can be predicted from those before."""
    assert "random" not in {name.partition(".")[0] for name in imports_of(f"twisted_kv.{module}")}


def test_every_module_is_reachable() -> None:
    """Directly or indirectly, from an entry point."""
    reached: set[str] = set()
    waiting = list(ENTRY_POINTS)
    while waiting:
        module = waiting.pop()
        if module in reached:
            continue
        reached.add(module)
        waiting += package_imports_of(module)
        if "." in module:
            waiting.append(module.rpartition(".")[0])
    assert sorted(MODULES.keys() - reached) == []


def test_every_package_has_a_package_of_tests() -> None:
    """For a folder without ``__init__.py``, pytest would add the folder itself to the import path."""
    packages = {name for name in PACKAGES if (PACKAGE / name).is_dir()}
    folders = {ROOT / "tests" / name for name in packages}
    folders |= {path.parent for path in (ROOT / "tests").rglob("test_*.py")}
    assert [folder for folder in folders if not (folder / "__init__.py").exists()] == []
