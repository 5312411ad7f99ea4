"""Examples in the documents run, and every command and option is documented."""

import doctest
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import click
import pytest

import twisted_kv
from tests.support.manual_pages import PAGE_FILES, page_text
from tests.support.package_modules import import_modules
from twisted_kv import errors
from twisted_kv._version import is_compiled
from twisted_kv.cli.all_commands import cli
from twisted_kv.operations.admin.local_cluster import free_ports, twistd
from twisted_kv.state_machine.operations import OPERATION_NAMES

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text()
JSON_OUTPUT = (ROOT / "docs" / "reference" / "json.md").read_text()
OPTIONS = (ROOT / "docs" / "reference" / "options.md").read_text()


def blocks(text: str, language: str) -> list[str]:
    """Return the fenced blocks of a document in one language."""
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


@pytest.mark.slow
def test_examples_in_docstrings() -> None:
    """Every module can be imported, and its examples run."""
    imported = [*import_modules()]
    with_examples = [module for module in imported if b">>> " in Path(str(module.__file__)).read_bytes()]
    assert with_examples
    assert [module.__name__ for module in with_examples if doctest.testmod(module).failed] == []


def test_the_readme_begins_with_two_commands() -> None:
    """They run the demo and the tests, from a new clone, without a global installation."""
    demo, tests = blocks(README, "sh")[0].splitlines()
    for line in (demo, tests):
        assert line.startswith("python3 -m venv .venv && .venv/bin/python -m pip install ")
    assert demo.endswith(".venv/bin/twisted-kv demo")
    assert tests.endswith(".venv/bin/python -m pytest")
    assert README.splitlines().index(demo) < 10
    assert next(line for line in README.splitlines() if "pytest" in line) == tests, ".ci/run takes the first one"


def test_the_readme_leads_to_every_part_of_the_site_in_its_order() -> None:
    linked = re.findall(r"\]\(docs/([a-z-]+/[a-z-]+)\.md\)", README.partition("## Documentation")[2])
    lines = "".join(blocks((ROOT / "docs" / "index.md").read_text(), "{toctree}")).splitlines()
    assert linked == [line for line in lines if line in linked]
    assert {page.partition("/")[0] for page in linked} == {file.parent.name for file in PAGE_FILES.values()}


def test_the_site_lists_every_page_once() -> None:
    lines = "".join(blocks((ROOT / "docs" / "index.md").read_text(), "{toctree}")).splitlines()
    listed = [line for line in lines if line and line[0] != ":"]
    assert sorted(listed) == sorted(f"{file.parent.name}/{name}" for name, file in PAGE_FILES.items())
    assert len([*(ROOT / "docs").rglob("*.md")]) == len(listed) + 1, "only the index stands outside the parts"


def test_the_figures_of_the_readme_are_those_of_the_benchmarks() -> None:
    benchmarks = (ROOT / "docs" / "internals" / "benchmarks.md").read_text()
    figures = re.findall(r"\| (\d[^|]*) (?=\|)", README.partition("## Performance")[2].partition("\n## ")[0])
    assert len(figures) >= 10
    assert [figure for figure in figures if f"| {figure} |" not in benchmarks] == []


@pytest.mark.quick
@pytest.mark.process
def test_the_ten_lines_of_the_readme(tmp_path: Path) -> None:
    """``twistd -n kv-node`` and the program below it, which the environment tells another port."""
    port = free_ports(1)[0]
    [start] = [line for block in blocks(README, "sh") for line in block.splitlines() if "kv-node" in line]
    [program] = blocks(README, "python")
    assert start.startswith(".venv/bin/twistd -n kv-node ")
    assert len(program.strip().splitlines()) <= 15
    arguments = [*start.split()[1:], "--listen", f"tcp:{port}:interface=127.0.0.1"]
    node = subprocess.Popen([*twistd(), *arguments], cwd=tmp_path, stdout=subprocess.DEVNULL)
    try:
        environment = {**os.environ, "TWISTED_KV_CONTROLLERS": f"tcp:127.0.0.1:{port}"}
        ended = subprocess.run(
            [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=120, check=False
        )
        assert (ended.stdout, ended.stderr) == ("hello, world\n", "")
    finally:
        node.terminate()
        node.wait(timeout=120)


GENERATOR = runpy.run_path(str(ROOT / "docs" / "generate.py"))
ALL_COMMANDS = dict(GENERATOR["commands_of"](cli))
JSON_TABLE = JSON_OUTPUT.partition("\n## ")[0]


@pytest.mark.skipif(is_compiled(), reason="compiled classes have no docstrings")
def test_the_generated_parts_of_the_reference_are_current() -> None:
    parts = []
    for page in (ROOT / "docs" / "reference").glob("*.md"):
        assert page.read_text() == GENERATOR["current_text"](page), "run python docs/generate.py"
        parts += [name for _, name, _ in GENERATOR["PART"].findall(page.read_text())]
    assert sorted(parts) == sorted(GENERATOR["PARTS"])


def test_every_option_of_a_command_has_a_help_text() -> None:
    for name, command in ALL_COMMANDS.items():
        for parameter in command.params:
            if isinstance(parameter, click.Option):
                assert parameter.help, f"{name} {parameter.opts}"


def test_every_operation_is_in_the_documents() -> None:
    for page in ("clients", "perspective-broker"):
        text = page_text(page)
        assert [name for name in OPERATION_NAMES.values() if f"`{name}(key" not in text] == [], page


def test_the_json_output_of_every_command_is_documented() -> None:
    documented = [
        name for cell in re.findall(r"^\| (`.+?) \|", JSON_TABLE, re.MULTILINE) for name in cell.strip("`").split("` `")
    ]
    with_json = [name for name, command in ALL_COMMANDS.items() if "as_json" in {each.name for each in command.params}]
    assert sorted(documented) == sorted(with_json)


def test_the_configuration_file_in_the_document_is_valid() -> None:
    import tomllib

    from twisted_kv.settings.server_settings import settings_from

    [text] = blocks(OPTIONS, "toml")
    assert settings_from("controller", {}, tomllib.loads(text)).node == 1


def anchors_of(document: Path) -> set[str]:
    """Return the anchors of all headings, as GitHub and the site make them."""
    text = re.sub(r"^```.*?^```", "", document.read_text(), flags=re.DOTALL | re.MULTILINE)
    return {
        re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
        for title in re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    }


@pytest.mark.slow
def test_links_between_documents_are_valid() -> None:
    for document in [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "tests").rglob("*.md")]:
        if document.parent.name == "upgrades":
            continue  # the pages of an earlier version
        for target, anchor in re.findall(r"\]\(([^)#:\s]*?)(?:#([^)]*))?\)", document.read_text()):
            linked = document.parent / target if target else document
            assert linked.exists(), f"{document.name}: {target}"
            if anchor and linked.suffix == ".md":
                assert anchor in anchors_of(linked), f"{document.name}: {target}#{anchor}"


def test_every_error_is_public() -> None:
    for name in errors.__all__:
        if name[0].isupper():
            assert getattr(twisted_kv, name) is getattr(errors, name)
            assert name in twisted_kv.__all__
