"""Runs the commands of docs/controllers-and-groups/certificates.md and docs/operate/security.md, with one kv-node."""

import re
import shutil
from pathlib import Path

import pytest

from tests.docs.page_runner import run_blocks, shell_blocks, with_free_ports, working_directory
from tests.support.manual_pages import page_text

PAGE = page_text("certificates") + page_text("security").partition("## Permission prefixes")[0]
"""The later sections run in test_start_documents.py and operations/hosts/test_host_revocation.py."""
# On the page, the first server runs in the foreground at the default port, and the cluster on other hosts.
REPLACEMENTS = {
    "twistd -n kv-node": "mkdir run; twistd --pidfile run/node.pid kv-node --listen tcp:7000:interface=127.0.0.1",
    "kv1.example.org:7001": "127.0.0.1:7000",
}
PROGRAM = """
until twisted-kv --user web --secret-file web.secret get greeting 2> /dev/null; do sleep 0.5; done
(cd certs && python -) <<'END'
from twisted.internet import reactor
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import react

secret = open("../web.secret").read().strip()
controllers = ["tls:127.0.0.1:7000"]
{example}
async def main(_):
    print(await clerk.get("greeting"), (await admin.query(-1)).num)

react(lambda _: ensureDeferred(main(_)))
END
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_users_and_certificates_of_the_page_work(tmp_path: Path) -> None:
    node, administrator, cluster, users, user = [block for block, _ in shell_blocks(PAGE)]
    [example] = re.findall(r"^```python\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)
    certificates = cluster.partition("twistd")[0]
    environment = "export TWISTED_KV_CONTROLLERS=tls:127.0.0.1:7000\n"
    blocks = [node, environment + administrator, certificates, users, PROGRAM.replace("{example}", example), user]
    script = "\0".join(blocks)
    for written, replacement in REPLACEMENTS.items():
        assert written in script
        script = script.replace(written, replacement)
    with working_directory(tmp_path) as directory:
        *_, listed, by_program, by_command = run_blocks(with_free_ports(script).split("\0"), directory)
    assert listed == "bob: reads 'shared/'; writes 'bob/', 'shared/'\nweb: reads ''; writes 'web/'\n"
    assert by_program.splitlines()[-1] == "hello 1"
    assert by_command == "hello\n"
