"""Records the interface of a release: ``python -m tests.upgrades.write_interface``, in its installed work tree.

``interface.json`` gets the public names and the responses of a server, and ``manual.md`` the Python examples of the
user documentation. The tests of the next version compare it with them.
"""

import json
import re
import tempfile
from pathlib import Path

from twisted.internet.task import react

import twisted_kv
from tests.upgrades.list_public_names import documented, imports, interface, printed_fields, script_functions, shown
from tests.upgrades.list_server_answers import commands, login_names, remote_names, series, tls_node
from tests.upgrades.released_servers import served
from twisted_kv.transport import chunks, protocol

HERE = Path(__file__).resolve().parent
TREE = Path(twisted_kv.__file__).parents[1]
PAGES = {
    page.name: page.read_text()
    for page in (TREE / "README.md", *sorted(TREE.glob("docs/*/*.md")))
    if page.parent.name != "internals"
}
AUTODOC = (TREE / "docs" / "reference" / "autodoc.inc").read_text()
EXAMPLE = re.compile(r"^```python\n.*?^```\n(?:```text\n.*?^```\n)?", re.DOTALL | re.MULTILINE)


async def write_interface(_reactor):
    # A dotted name that the release cannot import is a logger's.
    paths = [*documented(AUTODOC), *[path for page in (AUTODOC, *PAGES.values()) for path in shown(page)]]
    listed = {"imports": imports(sorted(paths)), "scripts": script_functions(), "printed": printed_fields()}
    verbs = [value for module in (protocol, chunks) for name, value in vars(module).items() if name.isupper()]
    verbs = [verb for verb in verbs if isinstance(verb, str) and verb.isidentifier()]
    verbs += [f"peer_{verb}" for verb in verbs if verb.startswith("ctl_")]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with served(folder / "kv", "--web", "tcp:0:interface=127.0.0.1") as node, tls_node(folder) as closed:
            listed |= {"typed": commands(node, folder / "kv", folder), "series": series(node)}
            listed |= {"remote": await remote_names(node.endpoint, verbs), "login": await login_names(closed)}
    text = json.dumps(listed | interface(), indent=1, ensure_ascii=False)
    (HERE / "interface.json").write_text(re.sub(r"\[[^][{}]*\]", lambda found: " ".join(found[0].split()), text) + "\n")


def write_manual():
    parts = [f"# Python examples of the manual of version {twisted_kv.__version__}\n"]
    for name, page in PAGES.items():
        parts += [f"## {name} {number}\n\n{example}" for number, example in enumerate(EXAMPLE.findall(page), 1)]
    (HERE / "manual.md").write_text("\n".join(parts))


if __name__ == "__main__":
    write_manual()
    react(write_interface)
