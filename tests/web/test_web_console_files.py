import re
import shutil
import subprocess
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.web.test.requesthelper import DummyRequest

import twisted_kv.web
from twisted_kv.web.console_files import TYPES, Console

FOLDER = Path(twisted_kv.web.__path__[0]) / "console"
FILES = sorted(path for path in FOLDER.iterdir() if path.suffix in TYPES)


def ask(*path: bytes) -> DummyRequest:
    request = DummyRequest(list(path))
    request.method = b"GET"
    resource: Any = Console(lambda: None, Clock())  # type: ignore[arg-type]
    for name in path:
        resource = resource.getChildWithDefault(name, request)
    resource.render(request)
    return request


def header(request: DummyRequest, name: bytes) -> bytes:
    [value] = request.responseHeaders.getRawHeaders(name)
    return bytes(value)


def test_the_page() -> None:
    request = ask(b"")
    assert header(request, b"content-type") == b"text/html; charset=utf-8"
    assert b"".join(request.written) == (FOLDER / "index.html").read_bytes()


def test_the_path_without_a_slash_redirects() -> None:
    request = ask()
    assert request.responseCode == 301
    assert header(request, b"location") == b"/console/"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_every_file_has_its_type(path: Path) -> None:
    if path.name != "index.html":
        request = ask(path.name.encode())
        assert (request.responseCode, header(request, b"content-type")) == (200, TYPES[path.suffix])


@pytest.mark.parametrize("name", [b"index.html", b"..", b"nothing.js", b"__init__.py"])
def test_other_paths_are_not_found(name: bytes) -> None:
    assert ask(name).responseCode == 404


class Page(HTMLParser):
    """Finds parts of a page that its content security policy forbids, or that come from elsewhere."""

    def __init__(self) -> None:
        super().__init__()
        self.wrong: list[str] = []
        self.named: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        facts = dict(attrs)
        self.wrong += [name for name in facts if name == "style" or name.startswith("on")]
        if tag == "style" or (tag == "script" and "src" not in facts):
            self.wrong.append(tag)
        self.named += [str(facts[name]) for name in ("src", "href") if name in facts]


def test_the_page_has_no_inline_code_and_no_foreign_files() -> None:
    page = Page()
    page.feed((FOLDER / "index.html").read_text())
    assert page.wrong == []
    files = [name for name in page.named if not name.startswith("#")]
    assert files
    assert [name for name in files if not (FOLDER / name).is_file()] == []


@pytest.mark.parametrize("path", [path for path in FILES if path.suffix == ".js"], ids=lambda path: path.name)
def test_scripts_do_not_write_markup(path: Path) -> None:
    text = path.read_text()
    for forbidden in (
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "eval(",
        "new Function",
        "http",
    ):
        assert forbidden not in text.replace("http://www.w3.org/2000/svg", ""), forbidden
    for name in re.findall(r'from "(.*?)"', text):
        assert (FOLDER / name).is_file(), name


LATE_ANSWERS = """
class Element {
  constructor() { this.children = []; this.dataset = {}; this.value = this.textContent = ""; this.listeners = {}; }
  append(...parts) { this.children.push(...parts); }
  replaceChildren(...parts) { this.children = parts; }
  addEventListener(name, listener) { this.listeners[name] = listener; }
  setAttribute() {} removeAttribute() {} showModal() {} close() {}
}
const elements = {}, requests = [];
const byId = (id) => (elements[id] ??= new Element());
globalThis.document = { getElementById: byId, createElement: () => new Element(), querySelectorAll: () => [] };
const answered = (content) => ({ ok: true, json: async () => content });
globalThis.fetch = () => new Promise((answer) => requests.push((content) => answer(answered(content))));
const settled = () => new Promise((done) => setTimeout(done, 0));
const texts = (id) => byId(id).children.map((each) => each.children.join("")).join("; ");

const servers = await import(`${FOLDER}/servers.js`);
const actions = await import(`${FOLDER}/actions.js`);
const listed = (node) => ({ servers: [{ node, endpoint: "e", text: "t" }], next_node: 9 });
servers.open(100);
servers.open(200);
requests[1](listed(2));
await settled();
requests[0](listed(1));
await settled();
console.log(texts("server-removed"));

actions.start();
requests.length = 0;
const submit = () => byId("mover").listeners.submit({ preventDefault() {} });
submit();
submit();
requests[1]({ lines: ["second"], changes: true });
await settled();
requests[0]({ lines: ["first"], changes: true });
await settled();
console.log(texts("plan-lines"));
"""


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
def test_a_late_answer_is_not_shown_in_the_dialog_of_another_change(tmp_path: Path) -> None:
    """Otherwise an administrator could confirm a change under the title of another one."""
    shutil.copytree(FOLDER, tmp_path / "console")
    (tmp_path / "package.json").write_text('{"type": "module"}')
    script = tmp_path / "late.js"
    script.write_text(f"const FOLDER = {str(tmp_path / 'console')!r};\n{LATE_ANSWERS}")
    ended = subprocess.run(["node", str(script)], capture_output=True, text=True, timeout=60, check=False)
    assert (ended.stdout.splitlines(), ended.stderr) == (["none; node 2 at e: t", "second"], "")
